"""Semaphore acquisition: each of the first n contenders acquires one of n exclusive locks, called slots.

Concurrent holders thus never share a lock, so their tokens do not fence each other out.
"""

from collections.abc import Callable, Sequence
from itertools import count
from typing import Final

from ._acquire import Acquisition
from ._attempt import Attempt
from ._epochs import cache_entry
from ._layout import contenders_in, counter_path, slot_name
from ._operations import (
    Backoff,
    Children,
    Exists,
    Get,
    Listing,
    NoNode,
    SessionLost,
    SessionView,
    Steps,
    read,
    read_many,
    unwrap,
)
from ._queue import Granted, StartOver
from ._release import leave

_SLOT_BATCH: Final = 16  # slots to check per round trip; the first batch usually has a free one
_MAX_RETRIES: Final = 5  # for non-blocking calls, because concurrent attempts can make a free slot appear busy


class SlotAcquisition:
    """A semaphore acquisition, which queues for a permit and then takes a free slot."""

    def __init__(
        self,
        queue: Acquisition,
        session: SessionView,
        slots: Sequence[int],
        enter: Callable[[int], Acquisition],
        *,
        wait: bool,
    ) -> None:
        """``slots`` lists the slots in the order to try. ``enter`` returns a non-blocking acquisition of a slot."""
        self.queue = queue
        self.slot: int | None = None
        self._session = session
        self._slots = slots
        self._enter = enter
        self._wait = wait
        self._slot_acquisition: Acquisition | None = None

    @property
    def attempts(self) -> Sequence[Attempt]:
        # Release the slot before the permit, so that the next holder finds a free slot.
        return (*(self._slot_acquisition.attempts if self._slot_acquisition else ()), *self.queue.attempts)

    def run(self) -> Steps[Granted | None]:
        """Acquire a permit and a slot, retrying with backoff if the permit or the session is lost."""
        (permit,) = self.queue.attempts
        tries = 0
        while True:
            if (yield from self.queue.run()) is None:
                return None
            try:
                return (yield from self._acquire_slot())
            except SessionLost:
                permit.session_lost()
            except StartOver:
                permit.clear_node()
            try:
                yield from self._leave_slot()
            except SessionLost:
                self._slot_acquisition = None
            yield Backoff(tries)
            tries += 1

    def _acquire_slot(self) -> Steps[Granted | None]:
        """Acquire a slot. If the permit is lost, raises `SessionLost` or `StartOver` without releasing the slot."""
        (permit,) = self.queue.attempts
        for tries in count():
            for start in range(0, len(self._slots), _SLOT_BATCH):
                batch = self._slots[start : start + _SLOT_BATCH]
                for slot in (yield from self._find_free(batch, allow_partial=tries == 0)):
                    self._slot_acquisition = self._enter(slot)
                    granted = yield from self._slot_acquisition.run()
                    if granted is not None:
                        if granted.attempt.session_id != permit.session_id:
                            raise SessionLost
                        self.slot = slot
                        return granted._replace(slot=slot)
                    yield from self._leave_slot()
            if not self._wait and tries == _MAX_RETRIES:
                break
            # All slots can be busy if a holder is still releasing its slot, or has lost its permit but not its slot.
            yield Backoff(tries)
        return None

    def _leave_slot(self) -> Steps[None]:
        if self._slot_acquisition is not None:
            yield from leave(self._slot_acquisition.attempts[0], self._session)
            self._slot_acquisition = None

    def _find_free(self, slots: Sequence[int], *, allow_partial: bool) -> Steps[Sequence[int]]:
        """Return the slots that appear free. If ``allow_partial`` is true and a cached slot is free, skip uncached
        ones.

        A slot that appears free may be held in an older epoch for a long time, so a retry must check all slots.
        """
        (permit,) = self.queue.attempts
        session_id = self._session.session_id
        if permit.session_id != session_id:
            raise SessionLost
        locks = {slot: permit.layout.lock(slot_name(permit.lock_name, slot)) for slot in slots}
        counters: dict[int, str] = {}
        for slot in slots:
            cached = self._session.cache.lock(locks[slot])
            if cached is not None:
                counters[slot] = counter_path(locks[slot], cached.epoch)
        unknown = [slot for slot in slots if slot not in counters]
        own, *found = yield from read(
            Exists(permit.path),
            *(Children(counter) for counter in counters.values()),
            *(Get(locks[slot]) for slot in unknown),
        )
        if isinstance(own, NoNode) or unwrap(own).czxid != permit.czxid:
            raise StartOver  # the permit's node was deleted, or replaced in a recreated namespace
        free = [slot for slot, listing in zip(counters, found, strict=False) if not _is_taken(listing)]
        if free and allow_partial:
            return free
        learned: dict[int, str] = {}
        for slot, node in zip(unknown, found[len(counters) :], strict=True):
            if isinstance(node, NoNode):
                free.append(slot)  # the slot's lock does not exist yet
            else:
                assert permit.cached is not None
                cached = cache_entry(permit.cached.namespace, locks[slot], unwrap(node))
                self._session.cache.add_lock(locks[slot], cached)
                learned[slot] = counter_path(locks[slot], cached.epoch)
        listings = yield from read_many([Children(counter) for counter in learned.values()])
        return free + [slot for slot, listing in zip(learned, listings, strict=True) if not _is_taken(listing)]


def _is_taken(listing: Listing | Exception) -> bool:
    return not isinstance(listing, NoNode) and bool(contenders_in(unwrap(listing).names))
