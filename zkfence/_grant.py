"""Grant: a lock that is held, and its fencing token."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Protocol

from ._core._downgrade import downgrade
from ._core._operations import SessionLost
from ._errors import LockLost
from ._grant_base import GrantBase
from ._grant_common import BlockingGrant
from ._session._driver import DeadlinePassed, Driver, leave_later, leave_now
from ._session._holding import SILENCE, State


class Event(Protocol):
    """An event of the client's handler; `threading.Event`, usually."""

    def is_set(self) -> bool: ...
    def set(self) -> None: ...
    def wait(self, timeout: float | None = None) -> bool: ...


class Grant(GrantBase, BlockingGrant):
    """One grant of one lock. A context manager: leaving it releases the lock.

    ``token`` is larger than that of every earlier grant of the same lock. That the grant still *holds* can never be
    known for sure: `check` and `lost` tell as soon as this process can know, and may be late. The promise is the
    receiver's: claim the resource there, and write through the handle.
    """

    __slots__ = ()

    _lost: Event | None

    @property
    def lost(self) -> Event:
        """Set when the grant is known to be lost: its node was deleted, the session is over, or the local deadline is
        about to pass without an answer; in a forked child too, which holds nothing. An event of the client's handler.
        """
        if os.getpid() != self._holding.session.pid:
            event = self._holding.session.client.handler.event_object()
            event.set()
            return event
        if self._lost is None:
            event = self._holding.session.client.handler.event_object()
            with self._holding.session.changing:
                first = self._lost is None
                if first:
                    self._lost = event
            if first:
                self._holding.when_lost(event.set)
        assert self._lost is not None
        return self._lost

    def on_lost(self, callback: Callable[[Grant], object]) -> None:
        """Call ``callback(grant)`` once when the grant is lost, in a thread of its own; at once if it is lost already.

        It may release, acquire, and call ZooKeeper. It is not called after a release.
        """
        was_lost = self._holding.state is State.LOST  # before the release, if there was one
        self._holding.when_lost(lambda: self._start(callback) if was_lost or not self._is_released else None)

    def release(self) -> None:
        """Give the lock back: delete exactly the own node, and wait for the answer, for one session timeout at most.

        May be called again, and after a loss: then nothing is deleted that is not the own node. What cannot be
        confirmed goes on in the background. In a forked child it does nothing: the grant is the parent's. With
        ``reentrant=True``, the last release gives the lock back.
        """
        try:
            holding, session = self._holding, self._holding.session
            if os.getpid() != session.pid or self._is_released:
                return
            self._is_released = True
            if holding.give_back(self):
                holding.drop()
                leave_now(session, holding.attempts)
        except BaseException:  # Ctrl-C, say, at any of these lines
            self._release_later()
            raise

    def downgrade(self) -> Grant:
        """Become a reader without a gap: no writer gets in between, and readers that wait right behind hold at once.

        Returns the reader's grant, with the same token. This one is over then, and so are its handles at receivers:
        claim with the new one what you go on reading. Raises `LockLost` where the lock was lost, and `RuntimeError` for
        a grant that is no writer's, or not the only one of a reentrant holder. Where it is interrupted, the lock is
        given back.
        """
        self._check_downgrade()
        holding, session = self._holding, self._holding.session
        try:
            self._is_released = True
            holding.suspend()
            with Driver(session, session.now() + session.session_timeout, holding.acl) as driver:
                driver.run(downgrade(holding.granted.attempt, session))
                holding.resume(is_certain=not driver.woken)
            reader = Grant(holding, raises_if_lost=self._raises_if_lost)
            holding.give_back(self)
            return reader
        except BaseException as error:
            holding.give_back(self)
            holding.drop()
            leave_later(session, holding.attempts)
            if isinstance(error, SessionLost | DeadlinePassed):
                raise LockLost(self.lock_name, SILENCE) from None
            raise

    def _start(self, callback: Callable[[Grant], object]) -> None:
        self._holding.session.client.handler.spawn(self._call, callback, self.lock_name)
