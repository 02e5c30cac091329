"""Computing the lowest epoch that a current or future grant can have, among the locks with a given name prefix.

`retire_marks` saves that epoch's first token in a store, where it is called the *floor*. The store rejects all lower
tokens on resources without a mark, so marks below the floor can be deleted. The proof is in docs/internals/protocol.md,
"Retiring marks".
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from zkfence_receivers.words import MAX_TOKEN, Token, encode_component

from .._errors import NamespaceDamaged, RepairRefused
from ._layout import EPOCHS, Identity, Layout, counter_path, epochs_in, epochs_left, load_epoch, load_identity
from ._lock_nodes import list_locks
from ._operations import (
    BATCH,
    Children,
    ConnectionLost,
    Create,
    Delete,
    Exists,
    Get,
    Multi,
    NoNode,
    NotEmpty,
    Stat,
    Steps,
    Sync,
    read,
    send_one,
    unwrap,
)


class Floor(NamedTuple):
    """The result of `find_floor`. ``lock`` is the path of a lock that limits ``epoch``, or empty if none does."""

    identity: Identity
    epoch: int
    epochs_left: int
    lock: str = ""
    # The stat of the oldest counter path of ``lock``. None if ``lock`` is empty, or if reading the stat failed, for
    # example because the path was deleted after it was listed.
    counter: Stat | None = None

    def by_id(self, *, close: bool = False) -> dict[str, Token]:
        """Return the floor for each id of the namespace: first the former ids, then the current one.

        The caller must store the floors in this order, and before it deletes any mark (docs/internals/protocol.md,
        "Closing an id").

        A namespace has former ids if `zkfence namespace adopt` has changed its id. All tokens of a former id have
        epochs up to ``identity.cutoff``, so that id's floor is capped at epoch ``identity.cutoff + 1``. A floor can
        never be lowered, and the cap leaves room for new tokens in case the adoption was a mistake and the former id is
        restored. With ``close``, every floor is instead the highest possible token, which rejects the ids permanently.
        """
        current = self.identity.id
        epochs = {each: min(self.epoch, self.identity.cutoff + 1) for each in self.identity.former if each != current}
        epochs[current] = self.epoch
        return {each: Token(MAX_TOKEN) if close else Token.of(epoch, 0) for each, epoch in epochs.items()}

    @property
    def retirable_ids(self) -> Collection[str]:
        """The namespace ids whose marks may be deleted.

        After ZooKeeper was rebuilt and the lost ensemble's id was adopted, old workers may still send stamps with that
        id and any epoch up to ``identity.cutoff``. The id that the rebuilt namespace had before the adoption is now a
        former id. A resource whose mark has that former id rejects the old workers' stamps, because the ids differ.
        Without the mark, only the floor can reject those stamps, so the marks of former ids must stay until the floor
        is above the cutoff.
        """
        return self.by_id().keys() if self.epoch > self.identity.cutoff else (self.identity.id,)


def find_floor(
    layout: Layout, prefix: str, on_progress: Callable[[int, int], object], *, estimate: bool = False
) -> Steps[Floor]:
    """Compute the floor of all locks whose names start with ``prefix``.

    If ``estimate`` is true, nothing is written to ZooKeeper, but the result may be too high and must not be stored.
    Raises `RepairRefused` if there is no namespace, `NamespaceDamaged` or `SessionLost`. An unreadable lock could have
    any epoch, so it raises `AccessDenied`.
    """
    while True:
        _, before, issued = yield from read(Sync(layout.namespace), Get(layout.namespace), Get(layout.epoch))
        if isinstance(before, NoNode) or (isinstance(issued, NoNode) and not unwrap(before).data):
            raise RepairRefused(
                f"there is no namespace {layout.namespace}, so no mark was retired. Use the workers' ensemble, chroot "
                "and namespace"
            )
        if isinstance(issued, NoNode):
            raise NamespaceDamaged(layout.epoch, "the namespace exists, but this node is missing")
        last = load_epoch(layout.epoch, unwrap(issued).data)
        identity = load_identity(layout.namespace, unwrap(before).data)
        floor = Floor(identity, last + 1, epochs_left(last, issued.stat.version))
        if not estimate:
            yield from _end_shared_epochs(layout)
        names = yield from _names(layout, prefix)
        for start in range(0, len(names), BATCH):
            locks = [f"{layout.locks}/{name}" for name in names[start : start + BATCH]]
            listings = yield from list_locks(locks)
            for lock, listing in zip(locks, listings, strict=True):
                children = _children(listing)
                if children and not epochs_in(children) and not estimate:
                    children = yield from _cancel_creation(lock, children)
                for epoch in epochs_in(children):
                    if epoch < floor.epoch:
                        floor = floor._replace(epoch=epoch, lock=lock)
            on_progress(start + len(locks), len(names))
        if floor.lock:
            (counter,) = yield from read(Exists(counter_path(floor.lock, floor.epoch)))
            floor = floor._replace(counter=None if isinstance(counter, Exception) else counter)
        (after,) = yield from read(Get(layout.namespace))
        if not isinstance(after, NoNode) and (unwrap(after).stat.czxid, after.data) == (before.stat.czxid, before.data):
            return floor._replace(epoch=min(floor.epoch, EPOCHS - 1))


def _end_shared_epochs(layout: Layout) -> Steps[None]:
    """Invalidate all cached shared epochs by creating and deleting a dummy lock, whose name no real lock can have."""
    dummy = f"{layout.locks}/%retire"
    while True:
        with suppress(ConnectionLost):
            with suppress(NoNode):  # a missing /locks is reported by the listing that follows
                yield from send_one(Multi((Create(dummy), Delete(dummy))))
            return


def _names(layout: Layout, prefix: str) -> Steps[Sequence[str]]:
    (listing,) = yield from read(Children(layout.locks))
    if isinstance(listing, NoNode):
        raise NamespaceDamaged(layout.locks, "it does not exist")
    start = encode_component(prefix)
    return [name for name in unwrap(listing).names if name.startswith(start)]


def _cancel_creation(lock: str, children: Sequence[str]) -> Steps[Sequence[str]]:
    """Delete a placeholder's marker, so that its client cannot finish creating the lock in an old shared epoch.

    Return a new listing of the lock's children, because that client may have finished first.
    """
    for marker in (name for name in children if name.startswith("0") and name.isdecimal()):
        while True:
            with suppress(ConnectionLost):
                with suppress(NoNode, NotEmpty):
                    yield from send_one(Delete(f"{lock}/{marker}"))
                break
    (listing,) = yield from list_locks([lock])
    return _children(listing)


def _children(listing: object) -> Sequence[str]:
    return () if isinstance(listing, NoNode) else unwrap(listing).names
