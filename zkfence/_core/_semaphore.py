"""Slots: a semaphore's second step. One of its first n contenders takes a free one of n exclusive locks.

So no two holders have the same lock at the same time, and the tokens of one do not fence out the other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from typing import Final

from ._acquire import Acquisition
from ._attempt import Attempt
from ._epochs import facts_of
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

_LOOK: Final = 16  # slots are looked at together: the first of them is free most of the time
_TRIES: Final = 5  # of one that does not wait: others that look for a slot may have been in those that it tried


class SlotAcquisition:
    """Queue for a permit, then take a free slot."""

    def __init__(
        self,
        queue: Acquisition,
        session: SessionView,
        slots: Sequence[int],
        enter: Callable[[int], Acquisition],
        *,
        wait: bool,
    ) -> None:
        """``slots``: in the order in which they are to be tried. ``enter`` makes an acquisition of a slot's lock, one
        that does not wait."""
        self.queue = queue
        self.slot: int | None = None
        self._session = session
        self._slots = slots
        self._enter = enter
        self._wait = wait
        self._taking: Acquisition | None = None

    @property
    def attempts(self) -> Sequence[Attempt]:
        # The slot first: whoever is admitted next finds it free.
        return (*(self._taking.attempts if self._taking else ()), *self.queue.attempts)

    def run(self) -> Steps[Granted | None]:
        """See `Procedure`."""
        (permit,) = self.queue.attempts
        tries = 0
        while True:
            if (yield from self.queue.run()) is None:
                return None
            try:
                return (yield from self._take_one())
            except SessionLost:
                permit.session_lost()
            except StartOver:
                permit.gone()
            try:
                yield from self._leave_slot()
            except SessionLost:
                self._taking = None
            yield Backoff(tries)
            tries += 1

    def _take_one(self) -> Steps[Granted | None]:
        """Raises `SessionLost` or `StartOver` where the permit is gone; a slot may be taken all the same."""
        (permit,) = self.queue.attempts
        for tries in count():
            for start in range(0, len(self._slots), _LOOK):
                among = self._slots[start : start + _LOOK]
                for slot in (yield from self._free_among(among, will_do=tries == 0)):
                    self._taking = self._enter(slot)
                    granted = yield from self._taking.run()
                    if granted is not None:
                        if granted.attempt.session_id != permit.session_id:
                            raise SessionLost
                        self.slot = slot
                        return granted._replace(slot=slot)
                    yield from self._leave_slot()
            if not self._wait and tries == _TRIES:
                break
            # Everybody who has a slot has a permit too, but may be about to leave, or have lost only the permit.
            yield Backoff(tries)
        return None

    def _leave_slot(self) -> Steps[None]:
        if self._taking is not None:
            yield from leave(self._taking.attempts[0], self._session)
            self._taking = None

    def _free_among(self, slots: Sequence[int], *, will_do: bool) -> Steps[Sequence[int]]:
        """Those that seem to be free: where nobody was seen a moment ago. With ``will_do``, some of them will do.

        A slot that seems to be free may be held from an older epoch, for long: then the others have to be looked at.
        """
        (permit,) = self.queue.attempts
        session_id = self._session.session_id
        if permit.session_id != session_id:
            raise SessionLost
        locks = {slot: permit.layout.lock(slot_name(permit.lock_name, slot)) for slot in slots}
        counters: dict[int, str] = {}
        for slot in slots:
            facts = self._session.cache.lock(locks[slot])
            if facts is not None:
                counters[slot] = counter_path(locks[slot], facts.epoch)
        unknown = [slot for slot in slots if slot not in counters]
        own, *found = yield from read(
            Exists(permit.path),
            *(Children(counter) for counter in counters.values()),
            *(Get(locks[slot]) for slot in unknown),
        )
        if isinstance(own, NoNode) or unwrap(own).czxid != permit.czxid:
            raise StartOver  # gone, or somebody else's in a namespace that was made anew
        free = [slot for slot, listing in zip(counters, found, strict=False) if not _is_taken(listing)]
        if free and will_do:
            return free
        learned: dict[int, str] = {}
        for slot, node in zip(unknown, found[len(counters) :], strict=True):
            if isinstance(node, NoNode):
                free.append(slot)  # nobody has used it yet
            else:
                assert permit.facts is not None
                facts = facts_of(permit.facts.namespace, locks[slot], unwrap(node))
                self._session.cache.add_lock(locks[slot], facts)
                learned[slot] = counter_path(locks[slot], facts.epoch)
        listings = yield from read_many([Children(counter) for counter in learned.values()])
        return free + [slot for slot, listing in zip(learned, listings, strict=True) if not _is_taken(listing)]


def _is_taken(listing: Listing | Exception) -> bool:
    return not isinstance(listing, NoNode) and bool(contenders_in(unwrap(listing).names))
