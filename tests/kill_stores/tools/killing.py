"""Repeatedly kill a store under load and check its contents after each kill."""

import os
import pickle
import random
import signal
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.kill_stores.tools.history import History, check
from tests.kill_stores.tools.store import Store
from tests.kill_stores.tools.writer import Load

ROOT: Final = Path(__file__).parents[3]
WRITERS: Final = 3


@dataclass
class Outcome:
    """The results for one store, printed as a row of the summary table."""

    store: str
    kills: int = 0
    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0
    violations: list[str] = field(default_factory=list)

    def add(self, other: Outcome) -> None:
        """Add the results of another run on the same store."""
        self.kills += other.kills
        self.acknowledged += other.acknowledged
        self.refused += other.refused
        self.unknown += other.unknown
        self.violations += other.violations

    def __str__(self) -> str:
        return (
            f"{self.store:<22}{self.kills:>6}{self.acknowledged:>14}{self.refused:>9}{self.unknown:>9}"
            f"{len(self.violations):>12}"
        )


ROW: Final = "killed store"  # name of the test property that carries a row to the reporting process
HEADER: Final = f"{'store':<22}{'kills':>6}{'acknowledged':>14}{'refused':>9}{'unknown':>9}{'violations':>12}"


class Writers:
    """A pool of writer processes that run until killed. Each new process gets its own log."""

    def __init__(self, load: Load, folder: Path, number: int = WRITERS) -> None:
        self._specification = pickle.dumps(load).hex()
        self._folder = folder
        self._started = 0
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.number = number
        folder.mkdir(exist_ok=True)

    def start(self) -> None:
        """Start writers until the pool is full."""
        while len(self._processes) < self.number:
            self._started += 1
            name = f"writer-{self._started}"
            arguments = [self._specification, str(self._folder / f"{name}.log"), str(self._started % 16)]
            with (self._folder / f"{name}.errors").open("wb") as errors:
                self._processes[name] = subprocess.Popen(
                    [sys.executable, "-m", "tests.kill_stores.tools.writer", *arguments],
                    cwd=ROOT,
                    env={**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "receivers")])},
                    stderr=errors,
                )

    def wait_for_work(self, history: History, timeout: float = 60.0) -> None:
        """Wait until every writer has received a new acknowledgement."""
        history.read()
        before = history.by_writer.copy()
        deadline = time.monotonic() + timeout
        waiting = set(self._processes)
        while waiting:
            for name in self._processes:
                if self._processes[name].poll() is not None:
                    raise AssertionError(f"{name} has ended: {(self._folder / f'{name}.errors').read_text()}")
            assert time.monotonic() < deadline, f"nothing is acknowledged to {waiting}"
            time.sleep(0.005)
            history.read()
            waiting = {name for name in waiting if history.by_writer[name] == before[name]}

    def freeze(self) -> None:
        """Stop all writers with SIGSTOP. Requests may still be in flight, but no acknowledgement is logged."""
        for process in self._processes.values():
            process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume all writers with SIGCONT."""
        for process in self._processes.values():
            process.send_signal(signal.SIGCONT)

    def kill(self, limit: int | None = None) -> None:
        """Kill up to ``limit`` writers (all by default).

        All of them are signaled before the first wait, because they can block each other.
        """
        victims = dict(list(self._processes.items())[:limit])
        for process in victims.values():
            process.send_signal(signal.SIGKILL)
        for name, process in victims.items():
            process.wait()
            del self._processes[name]


def kill_repeatedly(
    name: str, store: Store, kills: int, folder: Path, *, seed: int = 1, freezing: bool = False
) -> Outcome:
    """Kill the store ``kills`` times and return the results. A violation does not stop the run.

    If ``freezing`` is true, the writers are paused from each kill until the check, so that new writes cannot mask a
    loss. Otherwise they keep running, as in production.
    """
    rng = random.Random(seed)
    outcome = Outcome(name)
    history = History(folder / "logs")
    store.start()
    try:
        load = store.load()
        load.open().close()  # initialize the store before concurrent writers start
        writers = Writers(load, history.folder)
        try:
            for _ in range(kills):
                writers.start()
                writers.wait_for_work(history)
                time.sleep(rng.uniform(0, 0.05))  # kill at a random moment
                if store.is_embedded:
                    writers.kill(rng.randrange(1, WRITERS + 1))
                else:
                    if freezing:
                        writers.freeze()
                    store.kill()
                    store.restart()
                outcome.kills += 1
                history.read()
                with closing(load.open()) as receiver:
                    outcome.violations += check(receiver, history, store.journal)
                if freezing:
                    writers.resume()
        finally:
            writers.kill()
        with closing(load.open()) as receiver:  # final check with all writers stopped
            outcome.violations += check(receiver, history, store.journal)
    finally:
        store.close()
    counts = history.count
    outcome.acknowledged, outcome.refused, outcome.unknown = counts["="], counts["!"], counts["?"]
    return outcome
