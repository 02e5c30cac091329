"""A model receiver with a durable disk, behind a network that drops, delays and duplicates requests."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from zkfence_receivers._request import Reply, Request
from zkfence_receivers.words import Action, Decision, Mark, MarkCorrupt, Refused, Token, Verdict
from zkfence_receivers.words._admit import floor_of

from .task import StoreRequest

if TYPE_CHECKING:
    from .task import Task
    from .world import World

RESPONSE_TIMEOUT = 20.0  # in virtual time


class DiskFull(Exception):
    """The write failed and left the data unchanged."""


class Record(NamedTuple):
    """The stored state of one resource."""

    mark: Mark | None = None
    data: bytes | None = None


class PendingRequest:
    """An in-flight request, pending until its first response or its timeout."""

    __slots__ = ("is_done", "request", "task")

    def __init__(self, request: Request, task: Task) -> None:
        self.request = request
        self.task = task
        self.is_done = False

    def reply(self, result: object) -> None:
        if not self.is_done:
            self.is_done = True
            self.task.wake(result)


class Store:
    def __init__(self, world: World) -> None:
        self._world = world
        self._disk: dict[str, Record] = {}
        self._marks: dict[str, Mark | None] = {}  # in-memory copy, reloaded on restart
        self._history: list[tuple[str, Record]] = []  # history of disk writes
        self._floors: dict[str, Token] = {}  # survives restarts
        self.broken = 0  # number of upcoming writes that fail

    def data(self, resource: str) -> bytes | None:
        return self._disk.get(resource, Record()).data

    def send(self, request: Request, task: Task) -> None:
        """Send a request. The task resumes with a `Reply`, an error, or ``None`` on timeout."""
        rng, profile, timeline = self._world.rng, self._world.profile, self._world.timeline
        pending = PendingRequest(request, task)
        for _ in range(1 + rng.happens(profile.duplicate_rate)):
            if not rng.happens(profile.drop_rate):
                timeline.after(
                    rng.up_to(profile.store_latency) * (30 if rng.happens(profile.drop_rate) else 1),
                    self._arrive,
                    pending,
                )
        timeline.after(RESPONSE_TIMEOUT, pending.reply, None)

    def _arrive(self, pending: PendingRequest) -> None:
        request = pending.request
        record = self._disk.get(request.resource, Record())
        # If marks can be retired, the data is modelled as being in the user's tables, where it outlives the marks.
        data_present = record.data is not None and not self._world.profile.retires
        floor = floor_of(self._floors, request.stamp.lock)
        try:
            decision = request.judge(self._marks.get(request.resource), data_present=data_present, floor=floor)
        except (Refused, MarkCorrupt) as error:
            self._reply(pending, error)
            return
        self._apply(pending, decision)

    def _apply(self, pending: PendingRequest, decision: Decision) -> None:
        """Apply the decision, atomically with the check that produced it."""
        request = pending.request
        before = self._disk.get(request.resource, Record())
        result: object = Reply(data=before.data)
        if decision.verdict is not Verdict.DUPLICATE:
            if self.broken and request.action in (Action.WRITE, Action.CHANGE):
                self.broken -= 1
                result = DiskFull()
                mark = self._without_op(before.mark, decision.mark)
                self._persist(request.resource, mark, before.data)
            else:
                data = self._changed(request, before.data)
                self._persist(request.resource, decision.mark, data)
                self._world.checker.accepted(request, data)
                self._world.trigger(request.action.value, pending.task)
        self.check(request.resource)
        self._reply(pending, result)

    def _changed(self, request: Request, data: bytes | None) -> bytes | None:
        """Return the data after the request. ``CHANGE`` models a native store operation and appends the payload."""
        if request.action is Action.CHANGE:
            return b" ".join([*(data or b"").split(), request.payload])
        return request.payload if request.action is Action.WRITE else data

    def _without_op(self, before: Mark | None, after: Mark | None) -> Mark | None:
        """Return the mark after a failed write. The token may have been raised, but the op is not recorded."""
        if before is None or after is None or after.token == before.token or self._world.rng.happens(0.5):
            return before
        return Mark(after.token, before.written, after.lock, after.holder)

    def _persist(self, resource: str, mark: Mark | None, data: bytes | None) -> None:
        self._marks[resource] = mark
        self._disk[resource] = Record(mark, data)
        self._history.append((resource, self._disk[resource]))

    def raise_floor(self, prefix: str, floor: Token) -> None:
        self._floors[prefix] = max(floor, self._floors.get(prefix, floor))
        self._world.checker.floor_raised(prefix, floor)

    def retire_one(self, prefix: str, floor: Token) -> bool:
        """Delete one mark below the floor. Return whether there was one."""
        for resource, mark in self._marks.items():
            if mark is not None and mark.lock.startswith(prefix) and mark.token < floor:
                if self._world.trace is not None:
                    self._world.log(f"the store retires the mark of {resource}, below {floor.dotted}")
                self._persist(resource, None, self.data(resource))
                self._world.checker.retired(resource, mark)
                return True
        return False

    def check(self, resource: str) -> None:
        self._world.checker.check_mark(resource, self._marks.get(resource), self.data(resource))

    def restart(self) -> None:
        """Reload the marks from disk. In-flight requests are still delivered."""
        self._marks = {resource: record.mark for resource, record in self._disk.items()}
        for resource in self._disk:
            self.check(resource)

    def restore(self) -> None:
        """Restore a backup, resetting marks and data to the same earlier point in time."""
        if self._history:
            self._history = self._history[: self._world.rng.randrange(len(self._history))]
            self._disk = dict(self._history)
            self._world.checker.restored(self._disk)
            self.restart()

    def check_end(self) -> None:
        for resource, record in self._disk.items():
            self._world.checker.check_data(resource, record.data)

    def _reply(self, pending: PendingRequest, result: object) -> None:
        world = self._world
        if world.trace is not None:
            world.log(f"the store, to {pending.task.name}: {StoreRequest(pending.request)}: {result}")
        if not world.rng.happens(world.profile.drop_rate):
            world.timeline.after(world.rng.up_to(world.profile.store_latency), pending.reply, result)
