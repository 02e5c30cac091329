"""Breaking a lock by deleting its holder's nodes."""

from zkfence_receivers.words import Token

from ._contenders import list_holders, read_queue, slots_of
from ._kinds import kind_of
from ._layout import Layout
from ._operations import Backoff, ConnectionLost, Delete, Multi, NoNode, Steps, send_one


def evict(layout: Layout, lock_name: str, token: Token) -> Steps[None]:
    """Delete the nodes of the holder with this token, if any. Raises `SessionLost`.

    No other holder can be affected, because a contender's path contains the epoch and number that form its token. A
    semaphore holder's permit and slot nodes are deleted together, since the next waiter needs both.
    """
    tries = 0
    while True:
        queue = yield from read_queue([layout.lock(lock_name)])
        holders = yield from list_holders(layout, {lock_name: queue})
        to_delete = [each.path for each in holders[lock_name] if each.token == token]
        if not to_delete:
            return
        in_slots = yield from read_queue(slots_of(layout, lock_name, queue))
        to_delete += [entry.path for entry in in_slots if entry.token == token]
        try:
            yield from send_one(Multi(tuple(Delete(path) for path in to_delete)))
        except ConnectionLost:
            continue  # the next read shows whether the deletion was applied
        except NoNode:  # the holder is releasing the lock concurrently
            yield Backoff(tries)
            tries += 1


def resolve_slot_name(layout: Layout, lock_name: str) -> Steps[str]:
    """Map the name of a semaphore slot (``name#slot``) to the semaphore's name. Return any other name unchanged."""
    semaphore, separator, slot = lock_name.rpartition("#")
    if separator and semaphore and slot.isascii() and slot.isdecimal():
        queue = yield from read_queue([layout.lock(semaphore)])
        if queue and kind_of(queue[0].prefix).permits > int(slot):
            return semaphore
    return lock_name
