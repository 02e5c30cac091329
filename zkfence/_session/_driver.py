"""The driver for threads: runs protocol steps on a kazoo client, with its handler's locks (gevent's too)."""

from __future__ import annotations

import random
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Final, Protocol, Self, TypeVar

from kazoo.protocol.states import Callback

from .._core._attempt import Attempt
from .._core._operations import (
    Backoff,
    Batch,
    ConnectionLost,
    Create,
    Delete,
    Departure,
    Effect,
    Get,
    Multi,
    Replies,
    SessionLost,
    Steps,
    Throttled,
    WaitChanged,
    WaitConnected,
)
from .._core._release import leave, leave_all
from .._errors import LockError, NotConnected
from .._logging import get_logger
from ._inherited_acl import AclSource
from ._kazoo import Answers, AutoResetEvent, is_from_leader
from ._session import Session

_JITTER: Final = 0.004  # seconds; doubles with each attempt
_JITTER_MOST: Final = 0.5


class DeadlinePassed(Exception):
    """The deadline of a run has passed; what is under way stays so."""


class Pausing(Protocol):
    """Has something to do beside a wait for others: `_inquiry.Inquiry`."""

    def pause(self, remaining: float) -> float:
        """For how many of the remaining seconds the caller may wait at a time."""


def pause(attempt: int) -> float:
    """For how many seconds a `Backoff` lasts."""
    return random.uniform(0, min(_JITTER * 2 ** min(attempt, 10), _JITTER_MOST))  # noqa: S311  # rivals, not adversaries


def seconds_until(deadline: float | None, now: float) -> float | None:
    """``None`` where there is no deadline. Raises `DeadlinePassed`."""
    if deadline is None:
        return None
    if deadline <= now:
        raise DeadlinePassed
    return deadline - now


def lost(session: Session, batch: Batch) -> Replies:
    """The answer to a batch that was not sent, because there was no connection: kazoo would keep it until there is
    one, and its queue stalls at some 270 requests."""
    return Replies(session.now(), (ConnectionLost(),) * len(batch.operations))


_WRITES: Final = (Create, Delete, Multi)  # a tuple: asked for with each answer, and a union is slower


def send(session: Session, batch: Batch, acl: AclSource, arrived: Callable[[Answers], object]) -> Answers:
    """Send a batch; does not wait. See `Kazoo.send`."""
    holder = batch.leaving
    if holder is None:
        return session.kazoo.send(batch.operations, acl, arrived)

    def left(answers: Answers) -> None:
        (result,) = session.kazoo.results(batch.operations, answers)
        # By the way of the events, so that whoever waits has heard of all that came before.
        told = Callback("watch", session.left, (holder, not isinstance(result, Exception)))
        session.client.handler.dispatch_callback(told)
        arrived(answers)

    try:
        session.leaves(holder)
        return session.kazoo.send(batch.operations, acl, left)
    except BaseException:
        session.left(holder, False)
        raise


def is_throttled(replies: Replies) -> bool:
    """Whether the server was too busy for a part of a batch, and is to be left alone for a moment."""
    return Throttled in map(type, replies.results)


def prove(session: Session, session_id: int | None, batch: Batch, replies: Replies) -> None:
    """Tell the session of a quorum write that was acknowledged."""
    for operation, result in zip(batch.operations, replies.results, strict=True):
        if isinstance(operation, _WRITES) and is_from_leader(result):
            if session.session_id == session_id:
                session.proved(replies.sent_at)
            return


_log: Final = get_logger()
# kazoo can lose a request for good, if it is queued in the very moment in which the session ends: once the connection
# has changed, an answer is not waited for much longer.
PATIENCE: Final = 1.0  # seconds
_STEP: Final = 0.5  # seconds
_LEAVE_BATCH: Final = 100
_REFUSAL_PAUSE: Final = 5.0  # seconds until ZooKeeper is asked again for what it has refused

T = TypeVar("T")


class Driver:
    """Runs steps for one caller. Until it is left, it is told of the nodes that it has watched."""

    def __init__(
        self,
        session: Session,
        deadline: float | None,
        acl: AclSource = None,
        *,
        in_line: Pausing | None = None,
    ) -> None:
        """``deadline`` is a moment of the session's clock; ``None`` waits for ever. ``in_line`` tells how long to wait
        for others at a time."""
        self._session = session
        self._deadline = deadline
        self._cancelled_with: Exception | None = None
        self._acl = acl
        self._in_line = in_line
        self._woken = AutoResetEvent(session.client.handler)  # by whatever happens: look what it was
        self._fired: deque[str | Departure] = deque()
        self._watched: set[str] = set()  # what it is told of; "" is the connection, since no node has an empty path
        self._connection = session.connection  # compared with the present one, as long as it is not told of changes
        self._throttled = 0  # so many times in a row

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._watched:
            try:
                self._session.unsubscribe(self._watched, self)
            except BaseException:
                self._session.unsubscribe(self._watched, self)
                raise

    def changed(self, path: str, departure: Departure | None = None) -> None:
        self._fired.extend((path,) if departure is None else (departure, path))
        self._woken.set()

    def cancel(self, error: Exception) -> None:
        """Let the run end soon with ``error``, unless it has what it wants by then. On any thread, and in a signal
        handler: takes no lock."""
        self._cancelled_with = error
        self._woken.set()

    @property
    def woken(self) -> bool:
        """Something that was watched has changed since the last `WaitChanged` ended."""
        return bool(self._fired) or ("" not in self._watched and self._session.connection != self._connection)

    def run(self, steps: Steps[T], *, patience: float | None = None) -> T:
        """Run the steps to their end. Raises `DeadlinePassed`, what it was cancelled with, and whatever the steps
        raise. With ``patience``, in seconds, each step has a deadline of its own, however many there are."""
        answer: Replies | set[str | Departure] | None = None
        try:
            while True:
                if patience is not None:
                    self._deadline = self._session.now() + patience
                answer = self._do(steps.send(answer))
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            steps.close()

    def _do(self, effect: Effect) -> Replies | set[str | Departure] | None:
        match effect:
            case Batch():
                return self._send(effect)
            case WaitConnected():
                self._await_connection()
            case WaitChanged():
                self._follow_connection()
                while not self._fired:
                    self._wait(self._pause_in_line)
                return {self._fired.popleft() for _ in range(len(self._fired))}
            case Backoff(attempt):
                longest, remaining = pause(attempt), self._pause_in_line()
                self._session.client.handler.sleep_func(longest if remaining is None else min(longest, remaining))
                self._remaining()
        return None

    def _send(self, batch: Batch) -> Replies:
        session = self._session
        for operation in batch.operations:
            # Told from before the watch is placed, so that no event can fall between the two.
            if type(operation) is Get and operation.watch and operation.path not in self._watched:
                self._follow(operation.path)
        if self._throttled:
            self._do(Backoff(self._throttled))
        if not session.ready:
            self._await_connection()
            return lost(session, batch)
        self._remaining()
        sent_at, session_id, connection = session.now(), session.session_id, session.connection
        answers = send(session, batch, self._acl, self._arrived)
        self._await(answers, connection)
        replies = Replies(sent_at, session.kazoo.results(batch.operations, answers))
        prove(session, session_id, batch, replies)
        self._throttled = self._throttled + 1 if is_throttled(replies) else 0
        return replies

    def _await(self, answers: Answers, connection: int) -> None:
        """Wait until all have come that were asked for on this connection."""
        is_cut_off = False
        while not answers.complete:
            if not self._woken.wait(shorter(self._remaining(), PATIENCE)):
                self._remaining()
                if self._session.connection != connection:
                    if is_cut_off:
                        answers.give_up()
                    is_cut_off = True

    def _arrived(self, answers: object) -> None:
        self._woken.set()

    def _follow(self, path: str) -> None:
        """Be told when this node changes; for an empty path, when the connection does."""
        self._watched.add(path)  # first, so that `__exit__` knows of it whatever comes between
        self._session.subscribe(path, self)

    def _follow_connection(self) -> None:
        if "" not in self._watched:
            self._follow("")
            if self._session.connection != self._connection:  # by now
                self._fired.append("")

    def _await_connection(self) -> None:
        """Wait until the client is connected. Raises `NotConnected` if it is closed."""
        session = self._session
        if session.ready:
            return
        self._follow_connection()
        while not session.ready:
            if session.closed:
                raise NotConnected("the ZooKeeper client was closed while it was in use")
            self._wait(self._remaining)

    def _wait(self, patience: Callable[[], float | None]) -> None:
        """Wait until something happens. Raises `DeadlinePassed`. The main thread waits in steps: Python runs no handler
        for a signal that comes just before it falls asleep, until it wakes up."""
        in_steps = threading.current_thread() is threading.main_thread()
        while not self._woken.wait(shorter(patience(), _STEP) if in_steps else patience()):
            pass  # the deadline is looked at again

    def _pause_in_line(self) -> float | None:
        """How long to wait for others at a time, in seconds. Raises `DeadlinePassed`."""
        remaining = self._remaining()
        return remaining if remaining is None or self._in_line is None else self._in_line.pause(remaining)

    def _remaining(self) -> float | None:
        """Seconds until the deadline. Raises `DeadlinePassed`, or what it was cancelled with."""
        if self._cancelled_with is not None:
            raise self._cancelled_with
        return seconds_until(self._deadline, self._session.now())


def shorter(remaining: float | None, longest: float) -> float:
    return longest if remaining is None else min(remaining, longest)


def leave_now(session: Session, attempts: Sequence[Attempt]) -> None:
    """Remove every node of the attempts and wait for the confirmation, for one session timeout at most.

    What cannot be confirmed by then goes on in the background until it is, or until the session is over. Whoever
    is interrupted here calls `leave_later`.
    """
    try:
        _leave(session, attempts, session.now() + session.session_timeout)
    except DeadlinePassed:
        leave_later(session, attempts)


def leave_later(session: Session, attempts: Sequence[Attempt]) -> None:
    """Remove every node of the attempts in the background, until it is confirmed or the session is over."""
    left = [attempt for attempt in attempts if not attempt.nothing_left]
    if left:
        session.leaving.extend(left)
        session.run_errand(partial(_leave_crowd, session))


def _leave_crowd(session: Session) -> None:
    """Leave those who are waiting for it, many at a time. (Then there is nothing to do for the errands behind.)"""
    crowd: list[Attempt] = []
    while session.leaving and len(crowd) < _LEAVE_BATCH:
        crowd.append(session.leaving.popleft())
    if not crowd:
        return
    try:
        with Driver(session, None) as driver:
            driver.run(leave_all(crowd, session))
    except (SessionLost, NotConnected):
        for attempt in crowd:
            attempt.session_lost()
    except LockError:  # one of them must not keep the others here
        refused = []
        for attempt in crowd:
            try:
                _leave(session, [attempt], None)
            except LockError as error:
                _log.warning("lock %r stays held while ZooKeeper rejects its release: %s", attempt.lock_name, error)
                refused.append(attempt)
        if refused:
            session.client.handler.spawn(_leave_refused, session, refused)


def _leave_refused(session: Session, attempts: Sequence[Attempt]) -> None:
    """Ask again until ZooKeeper consents, or the session is over. In a thread of its own: errands need not wait."""
    left = list(attempts)
    while left:
        session.client.handler.sleep_func(_REFUSAL_PAUSE)
        for attempt in list(left):
            with suppress(LockError):
                _leave(session, [attempt], None)
                left.remove(attempt)


def _leave(session: Session, attempts: Sequence[Attempt], deadline: float | None) -> None:
    for attempt in attempts:
        try:
            if not attempt.nothing_left:
                with Driver(session, deadline) as driver:
                    driver.run(leave(attempt, session))
        except (SessionLost, NotConnected):
            attempt.session_lost()
