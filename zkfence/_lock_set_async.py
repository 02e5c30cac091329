"""Several locks at once, for tasks."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from zkfence_receivers._durations import Duration, seconds

from ._errors import LockTimeout, NoAnswer
from ._grant_async import Grant
from ._lock_async import FencedLock, current_task
from ._lock_set_base import GrantsBase, LockSetBase
from ._pending import Pending


class Grants(GrantsBase[Grant]):
    """The grants of several locks: a dict with the names of the locks, in the order in which they were given.

    A context manager: leaving it releases them all. One that is lost leaves the others as they are; `check` tells.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        loss = self._loss(error)
        await self.release()
        if loss is not None:
            raise loss

    async def release(self) -> None:
        """Give all locks back, the last one first. See `Grant.release`; one that fails keeps no other from it."""
        try:
            for name in sorted(self, reverse=True):
                if self[name].remaining():
                    await self[name].release()
        finally:
            self._release_later()  # the others; in an outage, the first one has waited for long enough


class FencedLocks(LockSetBase[FencedLock]):
    """Several exclusive locks at once: all of them, or none. ::

        async with zkfence.aio.FencedLocks(zk, ["account-1", "account-2"]) as grants:
            await store.claim("account-1", grants["account-1"])

    Each is a `FencedLock` of its name, with a grant and a token of its own, and takes the same options. They are taken
    one after another in the order of their names, whatever the order in which they are given, so that nobody who takes
    all that he needs at once can wait for somebody who waits for him.
    """

    _of_kind = FencedLock

    def acquire(self, *, timeout: Duration | None = None) -> Pending[Grants]:
        """Wait for all locks. ``timeout`` is in seconds and counts for all together.

        Raises what `FencedLock.acquire` raises, of the lock that was missing, and gives back what it had taken. Raises
        `WouldDeadlock` before it takes anything.
        """
        if timeout is not None:
            timeout = seconds(timeout, "timeout")
        return Pending(self._acquire_within(timeout), Grants.__aexit__)

    async def try_acquire(self) -> Grants | None:
        """All locks if they are free now, ``None`` if one of them is not. See `FencedLock.try_acquire`."""
        try:
            return await self._acquire_within(0)
        except LockTimeout:
            return None

    async def _acquire_within(self, timeout: float | None) -> Grants:
        self._session.check_usable(self._names[0])
        since = self._session.now()
        owner = current_task()
        for lock in self._locks:
            lock._again(owner, wait=timeout != 0)
        while True:
            grants = Grants()
            try:
                for lock in self._locks:
                    grants[lock.name] = await lock._acquire_within(timeout, since)
                if all(grant.remaining() for grant in grants.values()):
                    return Grants((name, grants[name]) for name in self._names)
                await grants.release()  # one was lost while another one was waited for: all again, in order
            except BaseException as error:
                if isinstance(error, LockTimeout) and not isinstance(error, NoAnswer):
                    await grants.release()  # before the caller tries again, and finds his own nodes
                grants._release_later()
                raise

    async def __aenter__(self) -> Grants:
        grants = await self.acquire()
        try:
            self._locks[0]._enter(current_task(), grants)
        except BaseException:  # Ctrl-C: the block is not entered, and so never left
            await grants.release()
            raise
        return grants

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._locks[0].__aexit__(kind, error, trace)
