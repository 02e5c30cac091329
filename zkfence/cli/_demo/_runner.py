"""Drives the two workers through the steps of an act, and records the events."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from zkfence import Token
from zkfence.testing import Zombie, waiting
from zkfence_receivers.testing._wait import wait_until

from ._environment import LOCK, DemoEnvironment
from ._events import Event, EventKind, LateWrite, Lines, Outcome, Reporter, Verdict, lines_of, missing
from ._worker import STEP_TIMEOUT, Response, Worker


@dataclass(slots=True)
class Actor:
    """A worker and its progress in the act. ``line`` is the line that it adds to the report."""

    worker: Worker
    token: Token | None = None
    path: str = ""
    line: str = ""
    draft: Lines = ()
    late: bool = False

    @property
    def name(self) -> str:
        return self.worker.name


class ActRunner:
    """Runs the steps of an act. Each step waits for its worker, then records an event with the store's contents."""

    def __init__(self, env: DemoEnvironment, resource: str, workers: tuple[Worker, Worker], reporter: Reporter) -> None:
        self._env = env
        self._resource = resource
        self._reporter = reporter
        self._acknowledged: Lines = ()
        self._refused: Lines = ()
        self._late_write: LateWrite | None = None
        self.events: Final[list[Event]] = []
        self.a, self.b = (Actor(worker) for worker in workers)

    def begin(self) -> None:
        """Wait until both workers have a ZooKeeper session."""
        with self._reporter.waiting(a="starts", b="starts"):
            for actor in (self.a, self.b):
                actor.worker.receive()

    def end(self) -> None:
        for actor in (self.a, self.b):
            actor.worker.stop()

    def verdict(self, expected: Outcome) -> Verdict:
        return Verdict(expected, self._late_write, self._acknowledged, self._refused, self._report())

    def acquire(self, actor: Actor) -> None:
        """Acquire the lock, which must be free."""
        actor.worker.submit("acquire")
        self.granted(actor)

    def queue(self, actor: Actor) -> None:
        """Start an acquisition, and wait until ZooKeeper shows the worker queued behind the holder."""
        actor.worker.submit("acquire")
        is_queued = waiting(LOCK, namespace=self._env.namespace)
        with self._env.interruption.waiting(f"worker {actor.name} to join the queue", STEP_TIMEOUT):
            wait_until(lambda: is_queued(self._env.zk, actor.worker.pid), 2 * STEP_TIMEOUT)
        self._record(EventKind.QUEUED, actor)

    def granted(self, actor: Actor) -> None:
        """Wait until the worker has acquired the lock."""
        response = actor.worker.receive()
        actor.token, actor.path = Token.parse(response["token"]), response["path"]
        self._record(EventKind.GRANTED, actor)

    def release(self, actor: Actor) -> None:
        actor.worker.call("release")
        self._record(EventKind.RELEASED, actor)

    @contextmanager
    def stopped(self, actor: Actor) -> Iterator[None]:
        """Pause the worker with SIGSTOP until `wake`. The block is entered once its session has expired."""
        with Zombie(actor.worker.pid) as zombie:
            zombie.pause()
            self._record(EventKind.STOPPED, actor)
            limit = self._env.session_timeout + STEP_TIMEOUT
            with (
                self._reporter.waiting(zookeeper=f"waits for {actor.name}"),
                self._env.interruption.waiting(f"the session of worker {actor.name} to expire", limit + 1),
            ):
                zombie.pause_past_session(self._env.zk, actor.path, timeout=limit)
            actor.late = True
            self._record(EventKind.EXPIRED, actor)
            yield

    def claim(self, actor: Actor) -> None:
        actor.worker.call("claim")
        self._record(EventKind.CLAIMED, actor)

    def read(self, actor: Actor, line: str) -> None:
        """Read the report through the claim's handle, and draft a version with ``line`` appended."""
        self._draft(actor, line, actor.worker.call("read", line=line), claimed=True)

    def peek(self, actor: Actor, line: str) -> None:
        """Like `read`, but read directly from the store, which needs no claim."""
        self._draft(actor, line, actor.worker.call("peek", line=line), claimed=False)

    def stamp(self, actor: Actor) -> None:
        """Create the stamp for the next write in advance, to simulate a request in flight."""
        actor.worker.call("stamp")
        self._record(EventKind.STAMPED, actor, draft=actor.draft)

    def write(self, actor: Actor) -> None:
        """Write the draft through the claim's handle."""
        self._record_write(actor, actor.worker.call("write"))

    def put(self, actor: Actor) -> None:
        """Write the draft without fencing, bypassing the receiver."""
        self._record_write(actor, actor.worker.call("put"))

    def send(self, actor: Actor) -> None:
        """Write the draft with the stamp that was taken earlier."""
        self._record_write(actor, actor.worker.call("send"))

    def wake(self, actor: Actor, command: str) -> None:
        """Resume a paused worker, which immediately runs ``command``: "put" or "send"."""
        actor.worker.submit(command)
        self._record(EventKind.RESUMED, actor)  # record this first, or the event could include the late write
        Zombie(actor.worker.pid).resume()
        response = actor.worker.receive()
        self._late_write = LateWrite.ACCEPTED if response["done"] else LateWrite.REFUSED
        self._record_write(actor, response)

    def _draft(self, actor: Actor, line: str, response: Response, *, claimed: bool) -> None:
        actor.line, actor.draft = line, tuple(response["draft"])
        self._record(EventKind.READ, actor, claimed=claimed, found=tuple(response["found"]), draft=actor.draft)

    def _record_write(self, actor: Actor, response: Response) -> None:
        if response["done"]:
            self._acknowledged += (actor.line,)
            self._record(EventKind.WROTE, actor, draft=actor.draft)
        else:
            self._refused += (actor.line,)
            self._record(EventKind.REFUSED, actor, draft=actor.draft, error=response["refused"])

    def _record(
        self,
        what: EventKind,
        actor: Actor,
        *,
        claimed: bool | None = None,
        found: Lines | None = None,
        draft: Lines | None = None,
        error: str | None = None,
    ) -> None:
        report, mark = self._report(), self._env.store.receiver.mark(self._resource)
        event = Event(
            at=self._env.clock(),
            what=what,
            worker=actor.name,
            token=actor.token,
            claimed=claimed,
            late=actor.late if what in (EventKind.WROTE, EventKind.REFUSED) else None,
            found=found,
            draft=draft,
            report=report,
            mark=None if mark is None else mark.token,
            lost=missing(self._acknowledged, report),
            error=error,
        )
        self.events.append(event)
        self._reporter.event(event)

    def _report(self) -> Lines:
        return lines_of(self._env.store.peek(self._resource))
