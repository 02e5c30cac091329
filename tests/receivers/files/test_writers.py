"""Concurrent writers (threads and processes) on one FileReceiver resource, including writers killed mid-request."""

import importlib.util
import json
import subprocess
import sys
import threading
from pathlib import Path
from types import ModuleType

import pytest

from zkfence_receivers import FileReceiver
from zkfence_receivers._files._root import Keeping

SCRIPT = Path(__file__).with_name("tools") / "writers.py"

Outcomes = list[tuple[int, str, bool, float, float]]


@pytest.fixture(scope="module")
def writers() -> ModuleType:
    """Import the writers script as a module, so that its writers can also run in threads."""
    spec = importlib.util.spec_from_file_location("file_writers", SCRIPT)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["file_writers"] = module  # dataclasses need the module to be in sys.modules
    spec.loader.exec_module(module)
    return module


def check_order(outcomes: Outcomes) -> None:
    """Assert that once a request has been accepted, no request that starts later with a lower token is accepted."""
    accepted = [outcome for outcome in outcomes if outcome[2]]
    by_return = sorted(accepted, key=lambda outcome: outcome[4])
    highest = returned = 0
    for token, action, _, invoked, _ in sorted(accepted, key=lambda outcome: outcome[3]):
        while by_return[returned][4] < invoked:
            highest = max(highest, by_return[returned][0])
            returned += 1
        assert token >= highest, f"the {action} of {token} was accepted after {highest}"


def check_final_state(store: FileReceiver, outcomes: Outcomes) -> None:
    check_order(outcomes)
    accepted = [(token, action) for token, action, accepted, *_ in outcomes if accepted]
    mark = store.mark("report")
    assert mark is not None
    assert mark.token == max(token for token, _ in accepted)
    assert mark.written == max(token for token, action in accepted if action == "write")
    assert (Path(store._root.data.path) / "report").read_bytes() == b"%d" % mark.written
    assert 20 < len(accepted) < len(outcomes) - 20, "too few of one kind to tell anything"


def test_check_order_detects_violation() -> None:
    first = (2, "write", True, 0.0, 1.0)
    check_order([first, (1, "write", True, 0.5, 2.0)])  # the requests overlap, so either order is valid
    check_order([first, (1, "write", False, 1.5, 2.0)])
    with pytest.raises(AssertionError):
        check_order([first, (1, "write", True, 1.5, 2.0)])


@pytest.mark.long  # test_conformance.py has a shorter version with fewer processes
def test_stale_tokens_are_rejected_with_fifty_concurrent_processes(keeping: Keeping, tmp_path: Path) -> None:
    root = str(tmp_path / "store")
    run = subprocess.run(
        [sys.executable, str(SCRIPT), "race", root, keeping],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    with FileReceiver(root) as store:
        check_final_state(store, [tuple(outcome) for outcome in json.loads(run.stdout)])  # type: ignore[misc]


def test_stale_tokens_are_rejected_with_fifty_concurrent_threads(
    keeping: Keeping, tmp_path: Path, writers: ModuleType
) -> None:
    with writers.open_store(str(tmp_path / "store"), keeping) as store:
        outcomes: Outcomes = []
        start = threading.Barrier(writers.WRITERS)

        def contend(number: int) -> None:
            start.wait(30)
            outcomes.extend(writers.contend(store, number))

        threads = [threading.Thread(target=contend, args=(number,)) for number in range(writers.WRITERS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(120)
        assert not any(thread.is_alive() for thread in threads)
        check_final_state(store, outcomes)
        assert not any(file.held for file in store._locks._files.values())


@pytest.mark.long  # test_conformance.py and test_faults.py cover SIGKILL in the default run
def test_acknowledged_writes_survive_sigkill(keeping: Keeping, tmp_path: Path) -> None:
    run = subprocess.run(
        [sys.executable, str(SCRIPT), "kill", str(tmp_path / "store"), keeping],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    assert int(run.stdout) > 30
