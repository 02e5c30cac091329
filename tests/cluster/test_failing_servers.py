"""Tests for locks on a containerized ensemble whose servers are killed, paused, disconnected or replaced."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.tools.waiting import eventually
from zkfence import FencedLock

from .tools.containers import Cluster
from .tools.ensemble import TIMEOUT, Ensemble, Server, acquire_once

pytestmark = pytest.mark.timeout(1200)  # the first test includes building the images

Fault = Callable[[Cluster, Server], Iterator[None]]


@pytest.fixture(scope="module", params=["zookeeper-3.8", "zookeeper"])
def ensemble(cluster: Cluster, image: Callable[[str], str], request: pytest.FixtureRequest) -> Iterator[Ensemble]:
    ensemble = Ensemble(cluster, image(request.param))
    yield ensemble
    ensemble.remove()


def killed(cluster: Cluster, server: Server) -> Iterator[None]:
    server.container.kill()
    yield
    server.container.start()


def paused(cluster: Cluster, server: Server) -> Iterator[None]:
    server.container.pause()
    yield
    server.container.unpause()


def disconnected(cluster: Cluster, server: Server) -> Iterator[None]:
    cluster.disconnect(server.container)
    yield
    cluster.reconnect(server.container)


@pytest.mark.parametrize("fault", [killed, paused, disconnected])
def test_lock_survives_leader_failure(cluster: Cluster, ensemble: Ensemble, fault: Fault) -> None:
    leader = ensemble.leader()
    with (
        ensemble.connect(without=leader) as one,
        ensemble.connect(without=leader) as other,
        ThreadPoolExecutor() as thread,
    ):
        rival = FencedLock(other, fault.__name__)
        with FencedLock(one, fault.__name__).acquire(timeout=TIMEOUT) as grant:
            waiting = thread.submit(rival.acquire, timeout=TIMEOUT)
            eventually(lambda: len(rival.contenders()) == 2, "the rival stands in line", within=TIMEOUT)
            with contextmanager(fault)(cluster, leader):
                acquire_once(other, "another")  # waits for a new leader
                grant.check()
                assert not waiting.done()
                assert [contender.holds for contender in rival.contenders()] == [True, False]
                grant.release()
                with waiting.result(TIMEOUT) as later:
                    assert later.token > grant.token
    ensemble.wait_until_healthy()


def test_tokens_increase_across_full_ensemble_restart(ensemble: Ensemble) -> None:
    with ensemble.connect() as client:
        before = acquire_once(client, "a")
        ensemble.remove()
        ensemble.start()
        assert acquire_once(client, "a") > before
        with ensemble.connect() as another:
            assert acquire_once(another, "a") > before
