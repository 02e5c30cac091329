"""The locks for threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Final, ParamSpec

from zkfence_receivers._durations import Duration, seconds

from ._contender import Contender
from ._core._contenders import find_holder, list_contenders
from ._core._kinds import EXCLUSIVE, READ
from ._core._layout import Layout
from ._core._operations import SessionLost, Steps
from ._errors import LockCancelled, LockTimeout, NotConnected
from ._grant import Grant
from ._lock_base import NO_ANSWER, LockBase, PlainBase, SemaphoreBase, current_owner
from ._session._driver import DeadlinePassed, Driver, T, leave_later, leave_now
from ._session._holding import State
from ._session._inherited_acl import with_acl
from ._session._inquiry import Inquiry
from ._session._session import Session

P = ParamSpec("P")

# Who acquires which lock at this moment. It is changed without a lock of its own, so that a signal handler may cancel.
_acquiring: Final[dict[Driver, _Lock]] = {}


def ask(session: Session, steps: Callable[P, Steps[T]], *about: P.args, **options: P.kwargs) -> T:
    """Run steps that may be begun anew, over the ends of sessions. Raises `NotConnected` where no answer comes."""
    while True:
        try:
            with Driver(session, None) as driver:
                return driver.run(steps(*about, **options), patience=session.session_timeout)
        except SessionLost:
            continue
        except DeadlinePassed:
            raise session.explain(NotConnected(NO_ANSWER)) from None


class _Lock(LockBase):
    """The face for threads, whatever the kind."""

    __slots__ = ()

    def acquire(self, *, timeout: Duration | None = None) -> Grant:
        """Wait for the lock, in line.

        ``timeout`` is in seconds and counts for the whole call; ``None`` waits for ever, 0 tries once. Raises
        `LockTimeout` at the deadline, `LockCancelled` after a `cancel`, `WouldDeadlock` where this thread holds the
        lock already, `NotConnected` where the client is not started or closed, `TooManyLocks`, `AccessDenied`, and
        leaves nothing behind whatever is raised. A session that is lost while it waits is replaced by the client's next
        one, at the end of the line.

        Not to be called from a kazoo watch callback, which would have to wake it.
        """
        if timeout is not None:
            timeout = seconds(timeout, "timeout")
        return self._acquire_within(timeout)

    def try_acquire(self) -> Grant | None:
        """The lock if it is free now, ``None`` if somebody holds it or waits for it.

        Raises `NotConnected` if ZooKeeper does not answer within the session timeout.
        """
        return self._acquire(self._session.session_timeout, wait=False)

    def cancel(self) -> None:
        """End every acquisition that is under way with this lock object, in whatever thread: it raises `LockCancelled`,
        unless it is granted in that very moment.

        Grants stay as they are, and so do acquisitions that begin later, or with another object of the same name. Does
        not wait; may be called in a signal handler.
        """
        for driver in list(_acquiring):
            if _acquiring.get(driver) is self:
                driver.cancel(LockCancelled(self.name))

    def contenders(self) -> Sequence[Contender]:
        """Who holds the lock and who waits for it, in the order in which they are served. A snapshot.

        Raises `NotConnected` if ZooKeeper does not answer within the session timeout.
        """
        return self._ask(list_contenders)

    def holder(self) -> Contender | None:
        """Who holds the lock (the first one, where several do); ``None`` where nobody does. See `contenders`."""
        return self._ask(find_holder)

    def _acquire_within(self, timeout: float | None, since: float | None = None) -> Grant:
        """``since``: when the caller began to wait for several locks, of which this is one."""
        if timeout == 0:
            grant = self.try_acquire()
            if grant is None:
                raise LockTimeout(self.name, timeout)
            return grant
        grant = self._acquire(timeout, since=since)
        assert grant is not None
        return grant

    def _ask(self, question: Callable[[Layout, str], Steps[T]]) -> T:
        self._session.check_usable(self.name)
        return ask(self._session, question, self._layout, self.name)

    def _acquire(self, timeout: float | None, *, wait: bool = True, since: float | None = None) -> Grant | None:
        """``None`` only where it would have to ``wait`` for others, and is not to."""
        session = self._session
        inquiry = Inquiry(session, self._layout, self.name, since) if wait and timeout is not None else None
        deadline = self._deadline(timeout, inquiry)
        session.check_usable(self.name)
        owner = current_owner(session.client.handler)
        again = self._again(owner, wait=wait)
        if again is not None:
            grant = Grant(again, raises_if_lost=self._raises_if_lost)
            if again.state is State.HELD:
                return grant
            grant.release()  # another thread released the last one, or it was lost, since we looked
        procedure = self._begin(wait=wait)
        story = self._story(procedure)
        try:
            with Driver(session, deadline, self._acl, in_line=inquiry) as driver:
                try:
                    _acquiring[driver] = self
                    granted = driver.run(with_acl(self._acl, procedure.run()))
                except DeadlinePassed:
                    if inquiry is None or timeout is None:
                        raise session.explain(NotConnected(NO_ANSWER)) from None
                    raise inquiry.timed_out(timeout) from None
                finally:
                    _acquiring.pop(driver, None)
                    self._finish(procedure)
                if granted is not None:
                    holding = self._hold(procedure, granted, owner, story)
                    if driver.woken:  # something changed before the grant was being told
                        self._held.verify_soon(holding)
                    return Grant(holding, raises_if_lost=self._raises_if_lost)
            leave_now(session, procedure.attempts)
        except BaseException as error:
            self._held.disown(procedure.attempts)
            leave_later(session, procedure.attempts)
            if story is not None:
                story.gave_up(error)
            raise
        if story is not None:
            story.gave_up(None)
        return None

    def __enter__(self) -> Grant:
        grant = self.acquire()
        try:
            self._enter(current_owner(self._session.client.handler), grant)
        except BaseException:  # Ctrl-C: the block is not entered, and so never left
            grant.release()
            raise
        return grant

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        left: list[Any] = []
        try:
            self._leave(current_owner(self._session.client.handler), left)
            left[0].__exit__(kind, error, trace)
        except BaseException as interrupt:
            if not left and not isinstance(interrupt, RuntimeError):  # Ctrl-C, say, before the grant was found
                self._leave(current_owner(self._session.client.handler), left)
            for grant in left:
                grant._release_later()
            raise

    def _leave(self, owner: object, left: list[Any]) -> None:
        """A framework may leave in another thread than the one that has entered: the teardown of a fixture, a web
        server that runs the two halves of a generator in its pool."""
        with self._session.changing:
            entered = self._entered or {}
            if owner not in entered:
                ended = [each for each in entered if isinstance(each, threading.Thread) and not each.is_alive()]
                only = list(entered) if sum(map(len, entered.values())) == 1 else []
                if not ended and not only:
                    raise RuntimeError(
                        f"this thread has not entered {self!r}, and it is not clear whose grant is to be released: "
                        "enter the grant itself, `with lock.acquire() as grant:`, which may be left in any thread"
                    )
                owner = (ended or only)[-1]
            super()._leave(owner, left)


class FencedLock(_Lock, PlainBase):
    """An exclusive lock on ZooKeeper whose every grant carries a fencing token.

    Guaranteed: tokens of one lock rise from grant to grant, over crashes, restarts, deletion of the lock's nodes, and
    the end of ZooKeeper's counter. Contenders are served in the order in which ZooKeeper numbered them. An acquisition
    that does not end in a grant leaves no node behind.

    Not guaranteed: that a holder *knows* in time that it holds no more. A paused worker may act after its lease; claim
    the resource at a receiver, which refuses it.

    A lock object does no I/O until it is used, and threads may share it: each acquisition is a contender of its own.
    The recipe is ZooKeeper's own ("ZooKeeper Recipes and Solutions", Locks), with a token and without its known holes.
    """

    __slots__ = ()

    _of_kind = EXCLUSIVE


class FencedWriteLock(FencedLock):
    """The writer's side of a read-write lock: waits for every reader and writer before it, and keeps out those behind.

    The same as a `FencedLock` of that name, whose guarantees it has: both may be used side by side.
    """

    __slots__ = ()


class FencedReadLock(_Lock, PlainBase):
    """The reader's side of a read-write lock: waits for the writers before it; readers hold side by side.

    Whoever comes later waits behind those who came before, so that neither readers nor writers starve. A reader's grant
    reads at a receiver and is refused when it writes; its claim keeps out writers that are older. Other guarantees are
    those of `FencedLock`; so are the options.
    """

    __slots__ = ()

    _of_kind = READ


class FencedSemaphore(SemaphoreBase, _Lock):
    """A lock that ``permits`` contenders may hold at the same time, each in a slot of its own.

    ``grant.slot`` is the slot, from 0, and ``grant.token`` is a token of the slot's lock, ``name#slot``: holders do not
    fence out each other. A resource belongs to the slot that claimed it first; so keep one resource per slot.
    Contenders are admitted in the order in which ZooKeeper numbered them; who has which slot is not foreseeable.

    All users of one name have to agree on ``permits`` (`MixedKinds` otherwise). Options as for `FencedLock`. A thread
    may hold several permits, but is told by `WouldDeadlock` when it holds them all and wants another one.
    """

    __slots__ = ()
