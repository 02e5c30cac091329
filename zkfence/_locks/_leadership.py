"""Blocking leader election."""

import threading
import time
from collections.abc import Callable, Iterator
from types import TracebackType

from .._errors import LockCancelled
from ._grant import Grant
from ._leadership_base import POLL_INTERVAL, TERM_DELAY, Event, LeadershipBase, TermBase
from ._lock import FencedLock, FencedSemaphore


def _wait_until(condition: Callable[[], bool], timeout: float) -> bool:
    """Poll ``condition`` for up to ``timeout`` seconds and return whether it became true."""
    end = time.monotonic() + timeout
    while not condition():
        left = end - time.monotonic()
        if left <= 0:
            return False
        time.sleep(min(left, POLL_INTERVAL))
    return True


class Term(TermBase[Grant]):
    """One term as leader. Each term has a new ``grant`` and token.

    As a context manager, it returns the grant and releases it on exit. It suppresses `LockLost` and `StaleToken` for
    this grant, so that the loop can continue with the next term.
    """

    def lasts(self, seconds: float = 0.0) -> bool:
        """Wait up to ``seconds`` and return whether the leader may continue.

        Returns false as soon as the leadership is stopped, the lock is lost or its deadline is near. In the last case,
        about a tenth of the session timeout, or of the lock's ``max_hold`` if that is shorter, is left to finish.
        """
        self._check_wait(seconds)
        return not _wait_until(self._has_ended, seconds)

    def __enter__(self) -> Grant:
        return self.grant

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        is_loss = self._is_loss(error)
        self.grant.release()
        return is_loss


class Leadership(LeadershipBase):
    """Leader election: iterate over this worker's terms as leader until it is stopped. ::

        for term in zkfence.Leadership(FencedLock(zk, "scheduler"), until=stopping):
            with term as grant:
                while term.lasts(1.0):
                    ...

    Each iteration waits for the lock, even through ZooKeeper outages. After the loop body, the lock is released, and
    the worker rejoins the queue a second later. The loop exits on ``break``, on an exception from the body, and on
    errors from ``acquire``, such as `AccessDenied` or `NotConnected` for a closed client.

    Setting the event ``until`` has the same effect as `stop`. Use a dedicated lock object, because stopping cancels all
    acquisitions on it. A `FencedSemaphore` elects several leaders.
    """

    def __init__(self, lock: FencedLock | FencedSemaphore, *, until: Event | None = None) -> None:
        if not isinstance(lock, FencedLock | FencedSemaphore):
            raise TypeError(
                f"Leadership requires a FencedLock or FencedSemaphore of {type(self).__module__}, got {lock!r}"
            )
        super().__init__(until)
        self._lock = lock

    def __iter__(self) -> Iterator[Term]:
        return self._terms()

    def _terms(self) -> Iterator[Term]:
        while not self._should_stop():
            grant = self._await_grant()
            if grant is None:
                return
            try:
                if not self._should_stop():
                    yield Term(grant, self._should_stop)
            finally:
                grant.release()
            _wait_until(self._should_stop, TERM_DELAY)

    def _await_grant(self) -> Grant | None:
        """Wait for the lock and return its grant, or ``None`` if the leadership is stopped first."""
        granted = threading.Event()
        try:
            threading.Thread(target=self._cancel_on_stop, args=(granted,), name="zkfence-standby", daemon=True).start()
            return self._lock.acquire()
        except LockCancelled:
            if self._should_stop():
                return None
            raise
        finally:
            granted.set()

    def _cancel_on_stop(self, granted: threading.Event) -> None:
        """Cancel the acquisition after a stop request. Keep cancelling, in case ``acquire`` has not started yet."""
        while not granted.wait(POLL_INTERVAL):
            if self._should_stop():
                self._lock.cancel()
