"""The driver that runs a worker's protocol generator in virtual time."""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkfence._core import _operations as core

from .formatting import describe

if TYPE_CHECKING:
    from zkfence_receivers._request import Request

    from .client import Client

Steps = Generator[Any, Any, Any]


class StoreRequest(NamedTuple):
    """An effect that sends a request to the store and results in a `Reply`, an error, or ``None`` on timeout."""

    request: Request

    def __str__(self) -> str:
        stamp = self.request.stamp
        payload = f" {self.request.payload.decode()!r}" if self.request.payload else ""
        return f"{self.request.action}{payload}, token {stamp.token.dotted}, op {stamp.op}"


class WaitIdle(NamedTuple):
    """An effect that suspends the task until the simulation is idle."""


INTERRUPTED: Final = "interrupted"  # the result of a cancelled effect
_CHANGED: Final = object()  # sentinel that is replaced by the fired watches when the task resumes


class Task:
    def __init__(self, client: Client, name: str) -> None:
        self.client = client
        self.name = name
        self.steps: Steps
        self.is_done = False
        self.is_waiting = False
        self.frozen_until = 0.0
        self.batch: Batch | None = None
        self.is_acquiring = False
        self._fired: set[str | core.Departure] = set()
        self._subscribed = {""}

    @property
    def has_events(self) -> bool:
        """Whether a watch event is pending."""
        return bool(self._fired)

    def awaits(self, path: str) -> bool:
        """Return whether the task is acquiring a lock and watching ``path``."""
        return self.is_acquiring and path in self._subscribed

    def notify(self, path: str, departure: core.Departure | None = None) -> None:
        """Deliver a watch event. An empty path means that the connection state changed."""
        if path in self._subscribed:
            self._fired.add(path)
            if departure is not None:
                self._fired.add(departure)
            if self.is_waiting:
                self.is_waiting = False
                self.wake(_CHANGED)

    def interrupt(self) -> None:
        """Cancel the acquisition, like a timeout or Ctrl-C. In-flight requests are not cancelled."""
        if self.is_acquiring and (self.batch is not None or self.is_waiting):
            if self.batch is not None:
                self.batch.task = None
                self.batch = None
            self.is_waiting = False
            self.wake(INTERRUPTED)

    def wake(self, response: object = None) -> None:
        """Resume the task, after a delay if its process is paused."""
        world = self.client.world
        now = world.timeline.now
        if self.frozen_until > now:
            world.timeline.after(self.frozen_until - now, self.wake, response)
        elif world.rng.happens(world.profile.pause_rate):
            world.timeline.after(world.rng.up_to(world.profile.pause), self._resume, response)
        else:
            self._resume(response)

    def _resume(self, response: object) -> None:
        client = self.client
        world = client.world
        while True:
            if response is _CHANGED:
                response, self._fired = self._fired, set()
            if world.trace is not None and response is not None:
                world.log(f"{self.name} <- {describe(response)}")
            try:
                effect = self.steps.send(response)
            except StopIteration:
                self.is_done = True
                return None
            if world.trace is not None:
                world.log(f"{self.name} -> {describe(effect)}")
            response = None
            kind = type(effect)
            if kind is core.Batch:
                for operation in effect.operations:
                    if type(operation) is core.Get and operation.watch:
                        self._subscribed.add(operation.path)
                return client.send(self, effect.operations, effect.leaving)
            if kind is core.WaitChanged:
                if not self._fired:
                    self.is_waiting = True
                    return None
                response = _CHANGED
            elif kind is core.WaitConnected:
                if client.link is None:
                    client.parked.append((self, None))
                    return None
            elif kind is core.Backoff:
                pause = world.rng.up_to(2 ** min(effect.attempt, 6))
                return world.timeline.after(pause, self.wake)
            elif kind is StoreRequest:
                return world.store.send(effect.request, self)
            else:
                assert kind is WaitIdle, effect
                return world.idle_waiters.append(self)


class Batch:
    """A group of pipelined requests and the responses received so far."""

    __slots__ = ("leaving", "missing", "owner", "results", "sent_at", "shared", "task")

    def __init__(self, task: Task, size: int, sent_at: float, leaving: core.PastHolder | None) -> None:
        self.leaving = leaving
        self.owner = task
        self.task: Task | None = task  # None once the owner has cancelled
        self.results: list[object] = [None] * size
        self.missing = size
        self.sent_at = sent_at
        self.shared: dict[int, list[tuple[Batch, int]]] = {}  # other batches sharing each response

    def set_result(self, index: int, result: object) -> None:
        for other, place in self.shared.pop(index, ()):
            other.set_result(place, result)
        self.results[index] = result
        self.missing -= 1
        if self.leaving is not None:
            self.owner.client.left(self.leaving, deleted=not isinstance(result, Exception))
        if not self.missing and self.task is not None:
            self.task.batch = None
            self.task.wake(core.Replies(self.sent_at, tuple(self.results)))
