"""The simulation: workers, servers, a store and faults around the real protocol core, in virtual time."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from zkfence._core import _epochs, _queue
from zkfence._core import _operations as core
from zkfence._core._layout import EPOCHS, dump

from .checker import Checker, Violation
from .client import Client
from .faults import Faults
from .formatting import describe
from .profile import Fault, Profile, draw
from .randomness import Randomness
from .store import Store
from .task import Task
from .timeline import Timeline
from .worker import Worker
from .zookeeper import Leader

MAX_STEPS = 10_000  # a run that exceeds this is considered hung


class World:
    def __init__(self, rng: Randomness, profile: Profile, *, is_traced: bool = False) -> None:
        self.rng = rng
        self.trace: list[str] | None = [] if is_traced else None
        self.profile = profile
        self.timeline = Timeline()
        self.leader = Leader(self.rng, self.profile.end)
        self.checker = Checker(self.leader, self.profile.ceiling)
        self.store = Store(self)
        self.idle_waiters: list[Task] = []
        self._selected_containers: set[str] = set()  # containers that the server has selected for removal
        self._sessions = 100
        self._ids = 0
        self._faults = Faults(self)
        self._event_counts: Counter[str] = Counter()
        self._scheduled_faults: defaultdict[tuple[str, int], list[Fault]] = defaultdict(list)
        for fault in self.profile.faults:
            self._scheduled_faults[fault.event, fault.nth].append(fault)
        self.steps = 0
        self._fault_steps = {nth for event, nth in self._scheduled_faults if event == "step"}
        if self.profile.first_epoch:
            draft = self.leader.draft()
            draft.create(core.Create("/z", dump(id="id0")))
            for path, data, stat in (
                ("/z/epoch", b"%d" % self.profile.first_epoch, {"version": self.profile.first_version}),
                ("/z/locks", b"", {"cversion": self.profile.first_cversion}),
            ):
                draft.tree[path] = draft.create(core.Create(path, data)).stat._replace(**stat)
            self.leader.commit(draft)
            self.checker.check_epoch()
        self.clients = [Client(self, number) for number in range(self.profile.clients)]
        self._workers: list[tuple[Task, Worker]] = []
        for number in range(self.profile.workers):
            client = self.clients[number % len(self.clients)]
            kind = self.profile.kinds[number % len(self.profile.kinds)]
            task = Task(client, f"w{number}")
            client.tasks.append(task)
            self._workers.append((task, Worker(self, task, kind, "ab"[number // 2 % self.profile.locks])))

    def log(self, line: str) -> None:
        assert self.trace is not None
        self.trace.append(f"{self.timeline.now:9.2f}  {line}")

    def fresh_id(self) -> str:
        self._ids += 1
        return f"id{self._ids}"

    def new_session(self) -> int:
        self._sessions += 1
        self.leader.live.add(self._sessions)
        return self._sessions

    def stats(self) -> dict[str, int]:
        """Return the counters that show what the run exercised."""
        checker = self.checker
        return {
            "steps": self.steps,
            "grants": checker.grants,
            "downgrades": checker.downgrades,
            "grants already lost": checker.zombies,
            "changes by the store": checker.changes,
            "refusals": checker.refusals,
            "retired marks": checker.retirements,
            "faults": self._faults.count,
        }

    # --- event handling ---------------------------------------------------------------------------------------------

    def committed(self, task: Task, operation: core.Operation, result: object) -> None:
        """Handle a write by this task that the leader has committed."""
        if self.trace is not None:
            self.log(f"zxid {self.leader.zxid} by {task.name}: {describe(operation)}: {describe(result)}")
        self.follow()
        if not isinstance(result, Exception):
            self.trigger(type(operation).__name__.lower(), task)

    def follow(self) -> None:
        self.checker.check_epoch()
        for client in self.clients:
            client.follow()
        if self.profile.temporary:
            for path in self.leader.empty_containers():
                if path not in self._selected_containers:
                    self._selected_containers.add(path)
                    self.timeline.after(self.rng.span((0.0, 1.0, 10.0, 100.0)), self._remove_container, path)

    def _remove_container(self, path: str) -> None:
        self._selected_containers.remove(path)
        self.leader.remove_container(path)
        if self.trace is not None:
            self.log(f"zxid {self.leader.zxid}: the server removes {path} if it is empty")
        self.follow()

    def write_late(self, session_id: int) -> None:
        operation = self.leader.write_late(session_id)
        if operation is not None:
            if self.trace is not None:
                self.log(f"zxid {self.leader.zxid}, late, by session {session_id}: {describe(operation)}")
            self.follow()

    def close(self, session_id: int) -> None:
        self.leader.close(session_id)
        if self.trace is not None:
            self.log(f"zxid {self.leader.zxid}: session {session_id} is closed")
        self.follow()

    def trigger(self, event: str, task: Task) -> None:
        """Count a trigger event and inject the faults scheduled for it, usually into the same task."""
        self._event_counts[event] += 1
        for fault in self._scheduled_faults.get((event, self._event_counts[event]), ()):
            victim = task if self.rng.happens(0.7) else self.rng.choice(self._workers)[0]
            self.timeline.after(self.rng.up_to(fault.delay), self._faults.inject, fault.kind, victim)

    def wake_holder(self, task: Task) -> None:
        """Wake a holder early if it is waiting for the simulation to become idle."""
        if task in self.idle_waiters:
            self.idle_waiters.remove(task)
            task.wake()

    # --- main loop --------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run until every worker has finished. Raises `Violation` if an invariant is violated."""
        with _settings(self.profile.crowd):
            try:
                self._run()
            except Violation:
                raise
            except Exception as error:
                raise Violation("no unexpected exception", repr(error)) from error

    def _run(self) -> None:
        for client in self.clients:
            client.connect()
        for task, _ in self._workers:
            self.timeline.after(self.rng.up_to(1.0), task.wake)
        while True:
            self.timeline.run(self._count)
            self._check_waiting()
            if not self.idle_waiters:
                break
            self.idle_waiters.pop(self.rng.randrange(len(self.idle_waiters))).wake()
        waiting = [task.name for task, _ in self._workers if not task.is_done]
        if waiting:
            raise Violation("a run terminates", f"{waiting} wait indefinitely")
        self.checker.check_left()
        self.store.check_end()

    def _count(self) -> None:
        self.steps += 1
        if self.steps in self._fault_steps:
            self._event_counts["step"] = self.steps - 1
            self.trigger("step", self.rng.choice(self._workers)[0])
        elif self.steps > MAX_STEPS:
            raise Violation(
                "a run terminates", f"{[task.name for task, _ in self._workers if not task.is_done]} never finish"
            )

    def _check_waiting(self) -> None:
        for task, worker in self._workers:
            if task.is_waiting and worker.procedure is not None:
                self.checker.check_waiting(task.name, worker.procedure.attempts[-1])


def seeded(seed: int, *, is_traced: bool = False) -> World:
    """Return the deterministic simulation for a seed."""
    rng = Randomness(seed)
    return World(rng, draw(rng, seed), is_traced=is_traced)


@contextmanager
def _settings(size: int) -> Iterator[None]:
    """Set the length of a short queue, and silence the warning about aged namespaces."""
    before = _queue._SHORT_QUEUE, _epochs._WARN_AT
    _queue._SHORT_QUEUE, _epochs._WARN_AT = size, EPOCHS  # type: ignore[misc]
    try:
        yield
    finally:
        _queue._SHORT_QUEUE, _epochs._WARN_AT = before  # type: ignore[misc]
