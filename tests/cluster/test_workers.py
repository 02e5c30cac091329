"""Tests that pause or disconnect containerized lock holders, or kill their Redis server."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import OutcomeUnknown, StaleToken, StoreFailed

from .tools.containers import Cluster
from .tools.ensemble import TIMEOUT
from .tools.playground import Playground, log

if TYPE_CHECKING:
    from docker.models.containers import Container

pytestmark = pytest.mark.timeout(1200)  # the first test includes building the images

LEASE_WORKER = Path(__file__).with_name("tools") / "lease_worker.py"


@pytest.fixture(scope="module")
def playground(cluster: Cluster, image: Callable[[str], str]) -> Iterator[Playground]:
    playground = Playground(cluster, image)
    yield playground
    playground.close()


def pause_holder(playground: Playground) -> Container:
    """Pause and return a worker that has claimed the report but not yet written to it."""
    while True:
        holder, mark = playground.lock.holder(), playground.mark()
        if holder is None or holder.token != mark.token or mark.written == mark.token:
            continue
        worker = playground.workers[holder.host]
        worker.pause()
        if playground.mark() == mark:
            return worker
        worker.unpause()  # its write was already in flight


def log_line_after_pause(playground: Playground) -> str:
    """Pause a holder until another worker has written. Return its first log line after resuming."""
    worker = pause_holder(playground)
    before = log(worker)
    playground.wait_for_line(after=playground.mark().token)
    worker.unpause()
    eventually(lambda: "\n" in log(worker).removeprefix(before), "it goes on", within=TIMEOUT, every=0.1)
    return log(worker).removeprefix(before).splitlines()[0]


def test_stale_write_of_paused_worker_is_rejected_and_triggers_alert(playground: Playground) -> None:
    while "REFUSED: 'report': token" not in (line := log_line_after_pause(playground)):
        assert "LockLost" in line  # the worker detected the loss before sending its write
    playground.check_report()
    eventually(lambda: "ZkfenceStaleWriteRefused" in playground.alerts(), "it is raised", within=TIMEOUT, every=0.1)


def test_acknowledged_writes_survive_redis_kill(playground: Playground) -> None:
    with playground.lock.acquire(timeout=TIMEOUT) as grant:
        late = grant.stamp("report")
    playground.wait_for_line(after=grant.token)
    playground.redis.kill()
    playground.redis.start()

    def is_refused() -> bool:
        with pytest.raises((StaleToken, StoreFailed, OutcomeUnknown)) as refusal:
            playground.store.apply_stamped("report", b"late", late)
        return refusal.type is StaleToken

    eventually(is_refused, "Redis is back", within=TIMEOUT, every=0.1)
    playground.wait_for_line(after=playground.mark().token)
    playground.check_report()


def test_partitioned_worker_detects_loss_before_next_grant(
    cluster: Cluster, image: Callable[[str], str], playground: Playground
) -> None:
    def start(name: str) -> Container:
        command = ["python", "-c", LEASE_WORKER.read_text()]
        return cluster.run(image("worker"), name, command=command, environment={"ZOOKEEPER": "zk1:2181"})

    def output_of(worker: Container, number: int) -> dict[str, Any]:
        eventually(lambda: log(worker).count("\n") > number, f"line {number}", within=TIMEOUT, every=0.1)
        return json.loads(log(worker).splitlines()[number])

    one = start("dan")
    first = output_of(one, 0)
    other = start("eve")
    cluster.disconnect(one)
    second = output_of(other, 0)
    lost = output_of(one, 1)
    assert second["token"] > first["token"] == lost["token"]
    assert lost["until"] < second["since"]

    cluster.reconnect(one)
    other.stop()
    assert output_of(one, 2)["token"] > second["token"]
