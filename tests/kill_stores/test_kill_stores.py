"""Kill each store with SIGKILL under load and check that no acknowledged token or change is lost.

By default, two stores are killed a few times. ``pytest -m long tests/kill_stores`` kills each at least 50 times.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.kill_stores.tools.killing import ROW, Outcome, kill_repeatedly
from tests.kill_stores.tools.redis import Redis
from tests.kill_stores.tools.stores import STORES

Record = Callable[[str, object], None]

KILLS: Final = int(os.environ.get("ZKFENCE_KILLS", "50"))


# One embedded store and one server. The conformance tests also kill each store, or its clients, a few times.
@pytest.mark.parametrize("name", ["files", "redis"])
def test_acknowledged_changes_survive_kill(name: str, tmp_path: Path, record_property: Record) -> None:
    kill(name, 2, tmp_path, record_property)


def test_non_durable_store_is_detected(tmp_path: Path) -> None:
    store = Redis(tmp_path, appendonly="no")
    outcome = kill_repeatedly("redis without a file", store, 1, tmp_path, freezing=True)
    assert any("below the acknowledged token" in violation for violation in outcome.violations)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", STORES)
def test_acknowledged_changes_survive_repeated_kills(name: str, tmp_path: Path, record_property: Record) -> None:
    outcome = kill(name, KILLS, tmp_path, record_property)
    assert outcome.acknowledged > 10 * KILLS, "too few to tell anything"


def kill(name: str, kills: int, folder: Path, record_property: Record) -> Outcome:
    outcome = kill_repeatedly(name, STORES[name](folder), kills, folder)
    record_property(ROW, str(outcome))
    assert outcome.violations == []
    assert outcome.kills == kills
    return outcome
