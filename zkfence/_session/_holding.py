"""Holding: a lock that is held, whoever has a handle on it, thread or task."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final, Protocol

from zkfence_receivers.words import Mode, Stamp, Stamps, Token, check_name

from .._client._internals import was_stopped
from .._core._attempt import Attempt
from .._core._queue import Granted
from .._errors import ForkedError, GrantReleased, LockLost
from .._logging import get_logger
from ._inherited_acl import AclSource
from ._lock_events import LockEvents
from ._session import Session

_log: Final = get_logger()
_STOPPED: Final = "its client was stopped"
SILENCE: Final = "ZooKeeper did not respond in time, and the session may have expired"
_EXPIRED: Final = "the ZooKeeper session expired"
_STALLED: Final = (
    "this process stalled for at least {:.1f} s and did not renew its session in time (a long call that holds the GIL, "
    "CPU throttling, swapping or a suspend). Run such calls in a subprocess, provide more CPU, or raise session_timeout"
)


class State(Enum):
    HELD = auto()
    LOST = auto()
    RELEASED = auto()


class Registry(Protocol):
    """Knows of all that is held on a session: `_held_locks.HeldLocks`."""

    session: Session

    def add(self, holding: Holding) -> None: ...
    def drop(self, holding: Holding) -> None: ...
    def watch_no_more(self, holding: Holding) -> None: ...
    def verify_soon(self, holding: Holding) -> None: ...


class Holding:
    """What one acquisition was granted: nodes, token, and whether it still holds as far as this process knows.

    There may be many thousands of them, so what is not always needed is made when it is asked for.
    """

    __slots__ = (
        "_events",
        "_handle",
        "_handles",
        "_held",
        "_listeners",
        "_others",
        "_stamps",
        "acl",
        "granted",
        "held_since",
        "lock_path",
        "owner",
        "reason",
        "state",
    )  # fmt: skip

    def __init__(
        self,
        held: Registry,
        owner: object,
        lock_path: str,
        granted: Granted,
        others: tuple[Attempt, ...] = (),
        events: LockEvents | None = None,
        acl: AclSource = None,
    ) -> None:
        """``others``: what is held, and is to be left, behind the node that has the token. ``acl``: of its nodes."""
        self._held = held
        self._handle: int | None = None
        self._handles: set[int] | None = None  # more of them, where the lock is reentrant
        self._listeners: list[Callable[[], object]] | None = None
        self._stamps: dict[str, Stamps] | None = None
        self._others = others
        self._events = events
        self.acl = acl
        self.granted = granted
        self.held_since: float | None = None if others else time.time()  # until others can read it in ZooKeeper
        self.lock_path = lock_path
        self.owner = owner
        self.reason = ""
        self.state = State.HELD
        for attempt in self.attempts:
            attempt.granted()

    @property
    def session(self) -> Session:
        return self._held.session

    @property
    def token(self) -> Token:
        return self.granted.token

    @property
    def lock_name(self) -> str:
        return self.granted.attempt.lock_name

    @property
    def mode(self) -> Mode:
        return self.granted.attempt.kind.mode

    @property
    def attempts(self) -> Sequence[Attempt]:
        """All nodes that are held, in the order in which they are to be left."""
        return (self.granted.attempt, *self._others)

    @property
    def paths(self) -> Iterable[str]:
        return [attempt.path for attempt in self.attempts]

    # --- is it over? --------------------------------------------------------------------------------------------

    def look(self) -> State:
        """The state, as far as this process can know at this moment."""
        if self.state is State.HELD and self.session.remaining() <= 0:
            lose([self], Holding.lease_over)  # a process that was paused comes here before its heartbeat does
        return self.state

    def check(self) -> None:
        """Raise `LockLost`, `GrantReleased` or `ForkedError` if it is known to be over."""
        if os.getpid() != self.session.pid:
            raise ForkedError(self.lock_name)
        self.look()
        if self.state is State.RELEASED:
            raise GrantReleased(self.lock_name)
        if self.state is State.LOST:
            raise LockLost(self.lock_name, self.reason)

    def remaining(self) -> float:
        """Seconds until the deadline; 0 where it is over."""
        if self.state is not State.HELD or os.getpid() != self.session.pid:
            return 0.0
        return max(0.0, self.session.remaining())

    def when_lost(self, listener: Callable[[], object]) -> None:
        """Call ``listener`` once when it is lost, at once if it is; on any thread: must not block."""
        with self.session.changing:
            if self.state is State.HELD:
                if self._listeners is None:
                    self._listeners = []
                self._listeners.append(listener)
                return
            lost = self.state is State.LOST
        if lost:
            listener()

    def node_deleted(self, path: str) -> bool:
        """One of the nodes is gone, and what may be at its path by now is somebody else's."""
        for attempt in self.attempts:
            if attempt.path == path:
                attempt.gone()
        reason = "its node was deleted"
        # An expiry deletes the node, too, and that event can be the first thing that a stalled process sees.
        return self._lose(self._stall_or(reason) if self.session.remaining() <= 0 else reason)

    def session_over(self) -> bool:
        for attempt in self.attempts:
            attempt.session_lost()
        return self._lose(_STOPPED if was_stopped(self.session.client) else self._stall_or(_EXPIRED))

    def lease_over(self) -> bool:
        """ZooKeeper may have ended the session by now. If it has not, the nodes are still there until the release, or
        until the owner acquires again."""
        self._held.watch_no_more(self)
        for attempt in self.attempts:
            attempt.connection = None  # no more told of its node's deletion, so that the release has to look first
        return self._lose(self._stall_or(SILENCE))

    def _stall_or(self, reason: str) -> str:
        seconds = self.session.stalled()
        return _STALLED.format(seconds) if seconds else reason

    def _lose(self, reason: str) -> bool:
        """Notify the holder. Returns whether the lock was held until now."""
        with self.session.changing:
            if self.state is not State.HELD:
                return False
            self.state, self.reason = State.LOST, reason
            listeners, self._listeners = self._listeners or (), None
        for listener in listeners:
            self._tell(listener)
        return True

    def report_loss(self) -> None:
        reason = self.reason
        if reason is _STOPPED:  # to hold a lock for as long as the program runs is a right use
            told = "lock %r, token %s was still held when its client was stopped; call release() to free it earlier"
            _log.info(told, self.lock_name, self.token.dotted)
        else:
            _log.warning("lock %r, token %s is lost: %s", self.lock_name, self.token.dotted, reason)
        if self._events is not None:
            self._events.lost(reason)

    def _tell(self, listener: Callable[[], object]) -> None:
        """One that fails, for want of a thread for instance, keeps neither the others nor other grants from being
        told."""
        try:
            listener()
        except Exception:
            _log.exception("could not notify a listener that lock %r is lost", self.lock_name)

    def drop(self) -> None:
        """It is over, and so are its nodes, or soon: nothing more to tell."""
        self._held.drop(self)

    def disown(self) -> None:
        """Nobody has a grant of it, and nobody will."""
        with self.session.changing:
            self.state = State.RELEASED
        self.drop()

    # --- handles ------------------------------------------------------------------------------------------------

    def take(self, handle: object) -> bool:
        """One more handle; tells whether it still holds."""
        with self.session.changing:
            if self.state is not State.HELD:
                return False
            if self._handle is None:
                self._handle = id(handle)
            else:
                self._handles = {*(self._handles or ()), id(handle)}
            return True

    def give_back(self, handle: object) -> bool:
        """One handle less. Tells whether none is left: then it holds no more, and the nodes are to be left.

        Idempotent, also after an interrupt at any line of it.
        """
        with self.session.changing:
            if self._handle == id(handle):
                self._handle = None
            elif self._handles:
                self._handles.discard(id(handle))
            if self._handle is not None or self._handles:
                return False
            if self.state is State.HELD:  # what was lost stays lost
                self.state = State.RELEASED
                if self._events is not None:
                    self._events.released()
            self._listeners = None
            return True

    # --- a writer becomes a reader ------------------------------------------------------------------------------

    @property
    def is_shared(self) -> bool:
        """Several grants have a handle on it."""
        return (self._handle is not None) + len(self._handles or ()) > 1

    def suspend(self) -> None:
        """Its node is about to be replaced, which is no loss; and what writes with its token has to end."""
        self._held.watch_no_more(self)
        with self.session.changing:
            stamps, self._stamps = self._stamps or {}, None
        for each in stamps.values():
            each.check = self._refuse
        self.check()

    def resume(self, *, is_certain: bool) -> None:
        """Its node is the new one, which is to be looked at again unless it is certain that it is still there."""
        self._held.add(self)
        if not is_certain:
            self._held.verify_soon(self)

    def _refuse(self) -> None:
        raise GrantReleased(self.lock_name)

    # --- stamps -------------------------------------------------------------------------------------------------

    def stamps(self, resource: str) -> Stamps:
        """The one counter of this token's requests on ``resource``."""
        check_name(resource, "resource")
        with self.session.changing:
            if self._stamps is None:
                self._stamps = {}
            stamps = self._stamps.get(resource)
            if stamps is None:
                granted = self.granted
                lock_id = f"{granted.namespace_id}/{granted.attempt.lock_name}"
                op = 1 if self.mode is Mode.WRITE else None  # reads carry no number
                first = Stamp(granted.token, lock_id, granted.attempt.guid, self.mode, op)
                stamps = self._stamps[resource] = Stamps(first, self.check)
            return stamps


def lose(holdings: Iterable[Holding], cause: Callable[[Holding], bool]) -> None:
    """Notify all holders before reporting any loss: thousands of log records would use up the deadline's margin."""
    for holding in [holding for holding in holdings if cause(holding)]:
        holding.report_loss()
