"""The claimed resources that one pipeline or script changes: its handle's, and those in ``also=``.

claims.lua checks all their marks in one call.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Final, NoReturn

from .._receiver_async import turn_of
from .._request_events import timed_request
from ..words import (
    Action,
    MarkCorrupt,
    Mode,
    ReadOnlyStamp,
    ReceiverError,
    Refused,
    RetryableError,
    Stamps,
    UnsafeStore,
    ZkfenceError,
)
from ..words._stamp import is_numbered
from ._keys import AllowedKeys
from ._protocol import ResourceStamps, unknown_change

# The limit for one change. One MSET stores all marks, with a key and a value each, and Lua's stack holds 8,000 values.
MAX_RESOURCES: Final = 3_900
_FAILURES_OF_RETRY: Final = (Refused, MarkCorrupt, UnsafeStore, RetryableError)


class Claims:
    """Numbers and orders the requests of one change. ``stamps`` has each resource's counter, the handle's own first."""

    def __init__(self, store: object, stamps: dict[str, Stamps], allowed: AllowedKeys) -> None:
        self._store = store
        self._stamps = stamps
        self.allowed = allowed
        self.resource, *self._others = stamps
        self.may_collide = any(each._may_collide for each in stamps.values())

    def including(self, also: Iterable[object]) -> Claims:
        """Return these claims together with those of the handles in ``also``, or raise if they cannot be combined."""
        # Skip the validation if ``also`` was omitted, as it is for every pipeline or script on a single resource.
        if also == ():
            return self
        if not isinstance(also, Iterable):
            also = [None]  # report a bare handle like any other wrong argument
        stamps, allowed = dict(self._stamps), []
        for handle in also:
            other = getattr(handle, "_claims", None)
            if not isinstance(other, Claims):
                raise TypeError(
                    "also must be a list of handles from this RedisReceiver, as in also=[target]. Pass what claim() "
                    "returned, not the grant: a resource must be claimed before it is read"
                )
            if other._store is not self._store:
                self.reject(f"{other.resource!r} was claimed through another receiver; claim all with the same one")
            if other.resource in stamps:
                self.reject(f"{other.resource!r} is listed twice; also= takes each of the other resources once")
            if other.allowed.slot != self.allowed.slot:
                self.reject(
                    f"{other.resource!r} is in another cluster slot, so Redis cannot change both atomically. Use one "
                    "lock and one resource for both, and keep their data in its keys, handle.key(…)"
                )
            stamps |= other._stamps
            allowed.append(other.allowed)
        if not allowed:
            return self
        for resource, each in stamps.items():
            if each._first.mode is Mode.READ:
                raise ReadOnlyStamp(resource, each._first, None)
        if len({is_numbered(each._first) for each in stamps.values()}) > 1:
            self.reject("delegates have no request numbers and cannot be mixed with grants; use only one kind")
        if len(stamps) > MAX_RESOURCES:
            self.reject(f"{len(stamps)} resources exceed the limit of {MAX_RESOURCES} for one change")
        return Claims(self._store, stamps, self.allowed.including(allowed))

    def check(self) -> None:
        """Raise if a grant is known to be lost or released.

        Call this before `turn`. A forked child may have inherited a request lock that another thread held, and would
        wait for it indefinitely.
        """
        for each in self._stamps.values():
            each.check()

    def take(self) -> ResourceStamps:
        """Check the grants and return the stamps for the next change. Call this inside `turn`."""
        return {resource: each.take() for resource, each in self._stamps.items()}

    def issued(self, stamps: ResourceStamps) -> bool:
        """Return whether ``stamps`` belong to exactly these resources and grants."""
        tokens = {resource: each.token for resource, each in self._stamps.items()}
        return tokens == {resource: stamp.token for resource, stamp in stamps.items()}

    def note_duplicate(self) -> None:
        for resource, each in self._stamps.items():
            each._note_duplicate(resource)

    def turn(self) -> AbstractContextManager[object]:
        """Hold every resource's request lock. With one resource this is the plain lock, which is signal-safe."""
        return self._all_turns() if self._others else self._stamps[self.resource].turn

    def async_turn(self) -> AbstractAsyncContextManager[object]:
        return self._all_async_turns() if self._others else turn_of(self._stamps[self.resource])

    # The request locks are taken in name order, so that two threads or tasks cannot deadlock if they list the same
    # resources in a different order.

    @contextmanager
    def _all_turns(self) -> Iterator[None]:
        with ExitStack() as stack:
            for resource in sorted(self._stamps):
                stack.enter_context(self._stamps[resource].turn)
            self._time_others(stack)
            yield

    @asynccontextmanager
    async def _all_async_turns(self) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for resource in sorted(self._stamps):
                await stack.enter_async_context(turn_of(self._stamps[resource]))
            self._time_others(stack)
            yield

    def _time_others(self, stack: ExitStack | AsyncExitStack) -> None:
        """Emit a `Requested` event for each additional resource. The receiver emits the one for the handle's own."""
        for resource in self._others:
            stack.enter_context(timed_request(self._store, resource, Action.CHANGE, self._stamps[resource]))

    def retrying(self, stamps: ResourceStamps | None) -> AbstractContextManager[object]:
        """Enclose an explicit retry of the change that was sent with ``stamps``. ``None`` means a first attempt."""
        return nullcontext() if stamps is None else self._retrying(stamps)

    @contextmanager
    def _retrying(self, stamps: ResourceStamps) -> Iterator[None]:
        """Keep the failure of a retry from being read as proof that the change was never applied.

        Errors such as `StaleToken` mean that nothing was changed, which is true of the retry, but the first attempt may
        have been applied. With several resources, they become `OutcomeUnknown`. With one, programs written for earlier
        releases expect the retry's own error, so it only gets a note.
        """
        try:
            yield
        except ZkfenceError as error:
            if isinstance(error, ReceiverError) and not isinstance(error, _FAILURES_OF_RETRY):
                raise  # already describes the change itself, as `AlreadyApplied` or a script's stored error does
            if self._others:
                raise unknown_change(stamps, f"the retry failed: {error}", error) from error
            error.add_note("This was a retry. The first attempt may have been applied, so do not simply rerun the job.")
            raise

    def reject(self, why: str) -> NoReturn:
        raise ReceiverError(self.resource, f"{self.resource!r}: {why}. Nothing was sent")
