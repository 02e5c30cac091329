"""End-to-end test that records real workers, and verifies a fenced store against an unfenced control."""

import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.tools.waiting import eventually
from zkfence.testing import LocalEnsemble, Zombie, holding
from zkfence.verify import Invariant, Nodes, Operation, Report, check, read_history

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


class Worker:
    def __init__(self, ensemble: LocalEnsemble, namespace: str, folder: Path, name: str) -> None:
        program = [sys.executable, "-m", "tests.verify.tools.appending_process"]
        self.process = subprocess.Popen(
            [*program, ensemble.hosts, namespace, str(folder), name],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.pid = self.process.pid

    def send(self, command: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{command}\n")
        self.process.stdin.flush()

    def expect(self, answer: str) -> None:
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == f"{answer}\n"


@contextmanager
def workers(ensemble: LocalEnsemble, namespace: str, folder: Path, *names: str) -> Iterator[list[Worker]]:
    started = [Worker(ensemble, namespace, folder, name) for name in names]
    try:
        for worker in started:
            worker.expect("ready")
        yield started
    finally:
        for worker in started:
            worker.process.kill()
            worker.process.communicate()


def by_lock(report: Report, name: str) -> Iterable[Operation]:
    return next(grants for lock, grants in report.grants.items() if lock.endswith(f"/{name}")).values()


def test_only_unfenced_store_loses_updates(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, tmp_path: Path
) -> None:
    history = tmp_path / "history"
    with (
        workers(zkfence_ensemble, zkfence_namespace, tmp_path, "a", "b", "zombie", "victim") as (a, b, zombie, victim),
        zkfence_ensemble.client() as zk,
    ):
        victim.send("append")
        [record] = history.glob("victim-*")
        eventually(lambda: record.read_text().count('"write"') > 10, "the victim has written")
        victim.process.kill()  # killed in the middle of an operation
        zombie.send("hold")
        zombie.expect("holding")
        with Zombie(zombie) as pause:
            pause.pause_past_session(zk, holding("control", namespace=zkfence_namespace))
            for worker in (a, b):
                worker.send("append 10")
            for worker in (a, b):
                worker.expect("done")
        zombie.send("write")
        zombie.expect("done")
        a.send("append 1")
        a.expect("done")
    nodes = Nodes.read(zkfence_ensemble.nodes[0].folder / "data")
    report = check(read_history(history), nodes)
    assert report.counts["write", "fail"] == 1, "one stale write was attempted where there is a fence"
    assert report.counts["check", "fail"] == 2, "the zombie could know that both grants were lost"
    assert {violation.subject for violation in report.violations} == {"control:r"}
    line = nodes.by_lock[f"{zkfence_namespace}/locks/fenced"]
    assert {grant.token for grant in by_lock(report, "fenced")} <= {node.token for node in line}
    assert any(node.expired for node in line)
    lost = [violation for violation in report.violations if violation.invariant is Invariant.APPENDS_KEPT]
    assert len(lost) == 20, "everything that was appended while the zombie slept"
