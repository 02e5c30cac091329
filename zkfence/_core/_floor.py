"""Computing the floor for retiring marks: the lowest epoch that a current or future grant can have.

The proof is in docs/internals/protocol.md, "Retiring marks". The floor of a repair, in `_repair`, is unrelated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from zkfence_receivers.words import encode_component

from .._errors import NamespaceDamaged, RepairRefused
from ._layout import EPOCHS, Layout, counter_path, epochs_in, load_epoch, load_namespace_id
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
    Steps,
    Sync,
    read,
    send_one,
    unwrap,
)


class Floor(NamedTuple):
    """The result of `find_floor`. ``lock`` is the path of a lock that limits ``epoch``, or empty if none does."""

    namespace_id: str
    epoch: int
    lock: str = ""
    is_in_use: bool = False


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
        next_epoch = min(load_epoch(layout.epoch, unwrap(issued).data) + 1, EPOCHS - 1)
        floor = Floor(load_namespace_id(layout.namespace, unwrap(before).data), next_epoch)
        if not estimate:
            yield from _end_shared_epochs(layout)
        names = yield from _names(layout, prefix)
        for start in range(0, len(names), BATCH):
            locks = [f"{layout.locks}/{name}" for name in names[start : start + BATCH]]
            listings = yield from read(*map(Children, locks))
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
            floor = floor._replace(is_in_use=not isinstance(counter, Exception) and counter.numChildren > 0)
        (after,) = yield from read(Get(layout.namespace))
        if not isinstance(after, NoNode) and (unwrap(after).stat.czxid, after.data) == (before.stat.czxid, before.data):
            return floor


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
    (listing,) = yield from read(Children(lock))
    return _children(listing)


def _children(listing: object) -> Sequence[str]:
    return () if isinstance(listing, NoNode) else unwrap(listing).names
