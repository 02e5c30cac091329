"""Test a rolling upgrade from ZooKeeper 3.8 to 3.9 while locks are in use."""

from collections.abc import Callable
from functools import partial

import pytest

from tests.cli.test_check import check
from tests.tools.waiting import eventually
from zkfence import FencedLock

from .tools.containers import Cluster
from .tools.ensemble import TIMEOUT, Ensemble, acquire_once

pytestmark = pytest.mark.timeout(1200)  # includes building the images


def test_lock_survives_rolling_upgrade(cluster: Cluster, image: Callable[[str], str]) -> None:
    ensemble = Ensemble(cluster, image("zookeeper-3.8"))
    for server in ensemble.servers:
        eventually(partial(server.has_version, "3.8."), "it is an old one", within=TIMEOUT)
    with ensemble.connect() as one, ensemble.connect() as other:
        tokens = [acquire_once(other, "b")]
        with FencedLock(one, "a").acquire(timeout=TIMEOUT) as grant:
            for server in ensemble.upgrade(image("zookeeper")):
                eventually(partial(server.has_version, "3.9."), "it is a new one", within=TIMEOUT)
                tokens.append(acquire_once(other, "b"))
                assert FencedLock(other, "a").try_acquire() is None
                grant.check()
        assert tokens == sorted(set(tokens))
        assert acquire_once(other, "a") > grant.token
    report = check("--zk", ",".join(server.address for server in ensemble.servers))
    assert "server versions" not in report.findings, "the default image can lose writes"
    assert report.findings["agreement"]["status"] == "ok", report.text
