"""Inquiry: who has the lock that a caller is about to give up on. It is asked beside the wait, and takes no time."""

from __future__ import annotations

from typing import Final

from .._contender import Contender
from .._core._contenders import find_holder
from .._core._layout import Layout
from .._errors import LockTimeout, NoAnswer
from .._logging import get_logger
from ._driver import DeadlinePassed, Driver
from ._session import Session

_log: Final = get_logger()
_BEFORE: Final = 1.0  # seconds before the deadline: an older answer may be about an earlier holder
_SILENCE: Final = 0.9  # seconds without an answer; the connection to a server that hangs breaks much later


class _Question:
    """Asked once for all who are about to give up on a lock: they may be a crowd, and each answer lists all of it."""

    _open: Final[dict[tuple[Session, str], _Question]] = {}

    def __init__(self, session: Session, layout: Layout, lock_name: str) -> None:
        self._session = session
        self._layout = layout
        self._lock_name = lock_name
        self._asked_at = session.now()
        self._is_answered = False
        self.holder: Contender | None = None

    @classmethod
    def ask(cls, session: Session, layout: Layout, lock_name: str) -> _Question:
        """Does not wait for the answer."""
        key = session, layout.lock(lock_name)
        question = cls._open.get(key)
        if question is None or question.is_old:
            question = cls._open[key] = cls(session, layout, lock_name)
            try:
                session.client.handler.spawn(question._find_out, key)
            except RuntimeError:  # no thread to be had: the caller goes on waiting all the same
                _log.debug("could not start looking up the holder of lock %r", lock_name, exc_info=True)
        return question

    @property
    def is_old(self) -> bool:
        return self._session.now() - self._asked_at > _SILENCE

    @property
    def is_ignored(self) -> bool:
        """ZooKeeper has had the time to answer."""
        return self.is_old and not self._is_answered

    def _find_out(self, key: tuple[Session, str]) -> None:
        try:
            with Driver(self._session, self._asked_at + _BEFORE) as driver:
                self.holder = driver.run(find_holder(self._layout, self._lock_name))
            self._is_answered = True
        except DeadlinePassed:
            pass
        except Exception:  # a refusal is an answer, too
            self._is_answered = True
            _log.debug("could not look up the holder of lock %r", self._lock_name, exc_info=True)
        finally:
            self._open.pop(key, None)


class HolderLookup:
    """Of one acquisition with a timeout, by a thread or a task."""

    def __init__(self, session: Session, layout: Layout, lock_name: str, since: float | None = None) -> None:
        """``since``: when the caller's call began, by the session's clock; now where it is not given."""
        self._session = session
        self._layout = layout
        self._lock_name = lock_name
        self.begun_at: Final = session.now() if since is None else since
        self._question: _Question | None = None

    def pause(self, remaining: float) -> float:
        """The caller stands in line, and has so many seconds left: how many of them it may wait at a time."""
        if self._question is None:
            if remaining > _BEFORE:
                return remaining - _BEFORE
            self._question = _Question.ask(self._session, self._layout, self._lock_name)
        return remaining

    def timed_out(self, timeout: float) -> LockTimeout:
        """What the caller is told at the deadline."""
        session, question = self._session, self._question
        if question is None:  # it never stood in line: for want of an answer, or in a crowd that is still arriving
            is_answered, holder = session.answered_at >= self.begun_at, None
        else:
            is_answered, holder = not question.is_ignored, question.holder
        if is_answered and session.ready:
            return LockTimeout(self._lock_name, timeout, holder)
        return session.explain(NoAnswer(self._lock_name, timeout))
