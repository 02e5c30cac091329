"""Several locks at once, for threads."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from zkfence_receivers._durations import Duration, seconds

from ._errors import LockTimeout, NoAnswer
from ._grant import Grant
from ._lock import FencedLock
from ._lock_base import current_owner
from ._lock_set_base import GrantsBase, LockSetBase


class Grants(GrantsBase[Grant]):
    """The grants of several locks: a dict with the names of the locks, in the order in which they were given.

    A context manager: leaving it releases them all. One that is lost leaves the others as they are; `check` tells.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        loss = self._loss(error)
        self.release()
        if loss is not None:
            raise loss

    def release(self) -> None:
        """Give all locks back, the last one first. See `Grant.release`; one that fails keeps no other from it."""
        try:
            for name in sorted(self, reverse=True):
                if self[name].remaining():
                    self[name].release()
        finally:
            self._release_later()  # the others; in an outage, the first one has waited for long enough


class FencedLocks(LockSetBase[FencedLock]):
    """Several exclusive locks at once: all of them, or none. ::

        with zkfence.FencedLocks(zk, ["account-1", "account-2"]) as grants:
            store.claim("account-1", grants["account-1"])

    Each is a `FencedLock` of its name, with a grant and a token of its own, and takes the same options. They are taken
    one after another in the order of their names, whatever the order in which they are given, so that nobody who takes
    all that he needs at once can wait for somebody who waits for him.
    """

    _of_kind = FencedLock

    def acquire(self, *, timeout: Duration | None = None) -> Grants:
        """Wait for all locks. ``timeout`` is in seconds and counts for all together.

        Raises what `FencedLock.acquire` raises, of the lock that was missing, and gives back what it had taken. Raises
        `WouldDeadlock` before it takes anything.
        """
        if timeout is not None:
            timeout = seconds(timeout, "timeout")
        return self._acquire_within(timeout)

    def try_acquire(self) -> Grants | None:
        """All locks if they are free now, ``None`` if one of them is not. See `FencedLock.try_acquire`."""
        try:
            return self._acquire_within(0)
        except LockTimeout:
            return None

    def _acquire_within(self, timeout: float | None) -> Grants:
        self._session.check_usable(self._names[0])
        since = self._session.now()
        owner = current_owner(self._session.client.handler)
        for lock in self._locks:
            lock._again(owner, wait=timeout != 0)
        while True:
            grants = Grants()
            try:
                for lock in self._locks:
                    grants[lock.name] = lock._acquire_within(timeout, since)
                if all(grant.remaining() for grant in grants.values()):
                    return Grants((name, grants[name]) for name in self._names)
                grants.release()  # one was lost while another one was waited for: all again, in order
            except BaseException as error:
                if isinstance(error, LockTimeout) and not isinstance(error, NoAnswer):
                    grants.release()  # before the caller tries again, and finds his own nodes
                grants._release_later()
                raise

    def __enter__(self) -> Grants:
        grants = self.acquire()
        try:
            self._locks[0]._enter(current_owner(self._session.client.handler), grants)
        except BaseException:  # Ctrl-C: the block is not entered, and so never left
            grants.release()
            raise
        return grants

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._locks[0].__exit__(kind, error, trace)
