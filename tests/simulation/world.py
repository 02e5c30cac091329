"""The simulation: workers, servers, a store and faults around the real protocol core, in virtual time."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from zkfence._core import _operations as core
from zkfence._core import _queue
from zkfence._core._layout import dump

from .chance import Chance
from .client import Client
from .faults import Faults
from .referee import Referee, Violation
from .store import Store
from .task import Task
from .timeline import Timeline
from .weather import Fault, Weather, draw
from .wording import say
from .worker import Worker
from .zookeeper import Leader

STEPS = 10_000  # a run that exceeds this is considered hung


class World:
    def __init__(self, chance: Chance, weather: Weather, *, is_traced: bool = False) -> None:
        self.chance = chance
        self.trace: list[str] | None = [] if is_traced else None
        self.weather = weather
        self.timeline = Timeline()
        self.leader = Leader(self.chance, self.weather.end)
        self.referee = Referee(self.leader, self.weather.ceiling)
        self.store = Store(self)
        self.patient: list[Task] = []
        self._doomed: set[str] = set()  # containers that the server has selected for removal
        self._sessions = 100
        self._ids = 0
        self._faults = Faults(self)
        self._reached: Counter[str] = Counter()
        self._ambushes: defaultdict[tuple[str, int], list[Fault]] = defaultdict(list)
        for fault in self.weather.faults:
            self._ambushes[fault.moment, fault.nth].append(fault)
        self.steps = 0
        self._ambushed_steps = {nth for moment, nth in self._ambushes if moment == "step"}
        if self.weather.first_epoch:
            epoch = str(self.weather.first_epoch).encode()
            creates = (core.Create("/z", dump(id="id0")), core.Create("/z/epoch", epoch), core.Create("/z/locks"))
            self.leader.write(core.Multi(creates), 0)
        self.clients = [Client(self, number) for number in range(self.weather.clients)]
        self._workers: list[tuple[Task, Worker]] = []
        for number in range(self.weather.workers):
            client = self.clients[number % len(self.clients)]
            kind = self.weather.kinds[number % len(self.weather.kinds)]
            task = Task(client, f"w{number}")
            client.tasks.append(task)
            self._workers.append((task, Worker(self, task, kind, "ab"[number // 2 % self.weather.locks])))

    def tell(self, line: str) -> None:
        assert self.trace is not None
        self.trace.append(f"{self.timeline.now:9.2f}  {line}")

    def fresh_id(self) -> str:
        self._ids += 1
        return f"id{self._ids}"

    def new_session(self) -> int:
        self._sessions += 1
        self.leader.live.add(self._sessions)
        return self._sessions

    def figures(self) -> dict[str, int]:
        """Return the counters that show what the run exercised."""
        referee = self.referee
        return {
            "steps": self.steps,
            "grants": referee.grants,
            "downgrades": referee.downgrades,
            "zombies at birth": referee.zombies,
            "changes by the store": referee.changes,
            "refusals": referee.refusals,
            "retired marks": referee.retirements,
            "faults": self._faults.count,
        }

    # --- event handling ---------------------------------------------------------------------------------------------

    def committed(self, task: Task, operation: core.Operation, result: object) -> None:
        """Handle a write by this task that the leader has committed."""
        if self.trace is not None:
            self.tell(f"zxid {self.leader.zxid} by {task.name}: {say(operation)}: {say(result)}")
        self.follow()
        if not isinstance(result, Exception):
            self.reach(type(operation).__name__.lower(), task)

    def follow(self) -> None:
        self.referee.check_epoch()
        for client in self.clients:
            client.follow()
        if self.weather.temporary:
            for path in self.leader.empty_containers():
                if path not in self._doomed:
                    self._doomed.add(path)
                    self.timeline.after(self.chance.span((0.0, 1.0, 10.0, 100.0)), self._remove_container, path)

    def _remove_container(self, path: str) -> None:
        self._doomed.remove(path)
        self.leader.remove_container(path)
        if self.trace is not None:
            self.tell(f"zxid {self.leader.zxid}: the server removes {path} if it is empty")
        self.follow()

    def write_late(self, session_id: int) -> None:
        operation = self.leader.write_late(session_id)
        if operation is not None:
            if self.trace is not None:
                self.tell(f"zxid {self.leader.zxid}, late, by session {session_id}: {say(operation)}")
            self.follow()

    def close(self, session_id: int) -> None:
        self.leader.close(session_id)
        if self.trace is not None:
            self.tell(f"zxid {self.leader.zxid}: session {session_id} is closed")
        self.follow()

    def reach(self, moment: str, task: Task) -> None:
        """Count a trigger event and inject the faults scheduled for it, usually into the same task."""
        self._reached[moment] += 1
        for fault in self._ambushes.get((moment, self._reached[moment]), ()):
            victim = task if self.chance.happens(0.7) else self.chance.choice(self._workers)[0]
            self.timeline.after(self.chance.up_to(fault.delay), self._faults.strike, fault.kind, victim)

    def hurry(self, task: Task) -> None:
        """Wake a holder early if it is waiting for the simulation to become idle."""
        if task in self.patient:
            self.patient.remove(task)
            task.wake()

    # --- main loop --------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run until every worker has finished. Raises `Violation` if an invariant is violated."""
        with _crowd(self.weather.crowd):
            try:
                self._run()
            except Violation:
                raise
            except Exception as error:
                raise Violation("nothing else is raised", repr(error)) from error

    def _run(self) -> None:
        for client in self.clients:
            client.connect()
        for task, _ in self._workers:
            self.timeline.after(self.chance.up_to(1.0), task.wake)
        while True:
            self.timeline.run(self._count)
            self._check_waiting()
            if not self.patient:
                break
            self.patient.pop(self.chance.randrange(len(self.patient))).wake()
        waiting = [task.name for task, _ in self._workers if not task.is_done]
        if waiting:
            raise Violation("a run ends", f"{waiting} wait for ever")
        self.referee.check_left()
        self.store.check_end()

    def _count(self) -> None:
        self.steps += 1
        if self.steps in self._ambushed_steps:
            self._reached["step"] = self.steps - 1
            self.reach("step", self.chance.choice(self._workers)[0])
        elif self.steps > STEPS:
            raise Violation("a run ends", f"{[task.name for task, _ in self._workers if not task.is_done]} go on")

    def _check_waiting(self) -> None:
        for task, worker in self._workers:
            if task.is_waiting and worker.procedure is not None:
                self.referee.check_waiting(task.name, worker.procedure.attempts[-1])


def seeded(seed: int, *, is_traced: bool = False) -> World:
    """Return the deterministic simulation for a seed."""
    chance = Chance(seed)
    return World(chance, draw(chance, seed), is_traced=is_traced)


@contextmanager
def _crowd(size: int) -> Iterator[None]:
    before = _queue._CROWD
    _queue._CROWD = size  # type: ignore[misc]
    try:
        yield
    finally:
        _queue._CROWD = before  # type: ignore[misc]
