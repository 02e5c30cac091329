"""Drives the two workers through the steps of an act, and records the events."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from zkfence import Token
from zkfence.testing import Zombie, waiting
from zkfence_receivers.testing._wait import wait_until

from ._events import Event, EventKind, LateWrite, Lines, Outcome, Reporter, Verdict, lines_of, missing
from ._stage import LOCK, Stage
from ._worker import STEP_TIMEOUT, Answer, Worker


@dataclass(slots=True)
class Player:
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


class Scene:
    """The steps of an act. Each waits for its worker, without sleeping, and records an event with the store's
    contents.
    """

    def __init__(self, stage: Stage, resource: str, workers: tuple[Worker, Worker], reporter: Reporter) -> None:
        self._stage = stage
        self._resource = resource
        self._reporter = reporter
        self._acknowledged: Lines = ()
        self._refused: Lines = ()
        self._late_write: LateWrite | None = None
        self.events: Final[list[Event]] = []
        self.a, self.b = (Player(worker) for worker in workers)

    def begin(self) -> None:
        """Wait until both workers have a ZooKeeper session."""
        with self._reporter.waiting(a="starts", b="starts"):
            for player in (self.a, self.b):
                player.worker.answer()

    def end(self) -> None:
        for player in (self.a, self.b):
            player.worker.stop()

    def verdict(self, expected: Outcome) -> Verdict:
        """Return the act's verdict, based on the current contents of the store."""
        return Verdict(expected, self._late_write, self._acknowledged, self._refused, self._report())

    # --- the lock -----------------------------------------------------------------------------------------------

    def acquire(self, player: Player) -> None:
        """Acquire the lock, which must be free."""
        player.worker.tell("acquire")
        self.granted(player)

    def queue(self, player: Player) -> None:
        """Start an acquisition, and wait until ZooKeeper shows the worker queued behind the holder."""
        player.worker.tell("acquire")
        in_line = waiting(LOCK, namespace=self._stage.namespace)
        with self._stage.interruption.waiting(f"worker {player.name} to join the queue", STEP_TIMEOUT):
            wait_until(lambda: in_line(self._stage.zk, player.worker.pid), 2 * STEP_TIMEOUT)
        self._note(EventKind.QUEUED, player)

    def granted(self, player: Player) -> None:
        """Wait until the worker has acquired the lock."""
        answer = player.worker.answer()
        player.token, player.path = Token.parse(answer["token"]), answer["path"]
        self._note(EventKind.GRANTED, player)

    def release(self, player: Player) -> None:
        player.worker.ask("release")
        self._note(EventKind.RELEASED, player)

    @contextmanager
    def stopped(self, player: Player) -> Iterator[None]:
        """Pause the worker with SIGSTOP until `wake`. The block is entered once its session has expired."""
        with Zombie(player.worker.pid) as zombie:
            zombie.pause()
            self._note(EventKind.STOPPED, player)
            limit = self._stage.session_timeout + STEP_TIMEOUT
            with (
                self._reporter.waiting(zookeeper=f"waits for {player.name}"),
                self._stage.interruption.waiting(f"the session of worker {player.name} to expire", limit + 1),
            ):
                zombie.pause_past_session(self._stage.zk, player.path, timeout=limit)
            player.late = True
            self._note(EventKind.EXPIRED, player)
            yield

    # --- the report ---------------------------------------------------------------------------------------------

    def claim(self, player: Player) -> None:
        player.worker.ask("claim")
        self._note(EventKind.CLAIMED, player)

    def read(self, player: Player, line: str) -> None:
        """Read the report through the claim's handle, and draft a version with ``line`` appended."""
        self._draft(player, line, player.worker.ask("read", line=line), claimed=True)

    def peek(self, player: Player, line: str) -> None:
        """Like `read`, but bypass the receiver and need no claim."""
        self._draft(player, line, player.worker.ask("peek", line=line), claimed=False)

    def stamp(self, player: Player) -> None:
        """Stamp the write of the draft, to simulate a request in flight."""
        player.worker.ask("stamp")
        self._note(EventKind.STAMPED, player, draft=player.draft)

    def write(self, player: Player) -> None:
        """Write the draft through the claim's handle."""
        self._wrote(player, player.worker.ask("write"))

    def put(self, player: Player) -> None:
        """Write the draft without fencing, bypassing the receiver."""
        self._wrote(player, player.worker.ask("put"))

    def send(self, player: Player) -> None:
        """Write the draft with the stamp that was taken earlier."""
        self._wrote(player, player.worker.ask("send"))

    def wake(self, player: Player, order: str) -> None:
        """Resume a paused worker, which immediately runs ``command``: "put" or "send"."""
        player.worker.tell(order)
        self._note(EventKind.RESUMED, player)  # record this first, or the event could include the late write
        Zombie(player.worker.pid).resume()
        answer = player.worker.answer()
        self._late_write = LateWrite.ACCEPTED if answer["done"] else LateWrite.REFUSED
        self._wrote(player, answer)

    def _draft(self, player: Player, line: str, answer: Answer, *, claimed: bool) -> None:
        player.line, player.draft = line, tuple(answer["draft"])
        self._note(EventKind.READ, player, claimed=claimed, found=tuple(answer["found"]), draft=player.draft)

    def _wrote(self, player: Player, answer: Answer) -> None:
        if answer["done"]:
            self._acknowledged += (player.line,)
            self._note(EventKind.WROTE, player, draft=player.draft)
        else:
            self._refused += (player.line,)
            self._note(EventKind.REFUSED, player, draft=player.draft, error=answer["refused"])

    # --- recording events ---------------------------------------------------------------------------------------

    def _note(
        self,
        what: EventKind,
        player: Player,
        *,
        claimed: bool | None = None,
        found: Lines | None = None,
        draft: Lines | None = None,
        error: str | None = None,
    ) -> None:
        report, mark = self._report(), self._stage.store.receiver.mark(self._resource)
        event = Event(
            at=self._stage.clock(),
            what=what,
            worker=player.name,
            token=player.token,
            claimed=claimed,
            late=player.late if what in (EventKind.WROTE, EventKind.REFUSED) else None,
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
        return lines_of(self._stage.store.peek(self._resource))
