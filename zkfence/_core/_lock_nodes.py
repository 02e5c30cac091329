"""Reading many locks in batches, to find each lock's contenders and its last use."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from zkfence_receivers.words import Token

from ._layout import CEILING, contenders_in, counter_path, epochs_in, fields_of
from ._operations import Children, Exists, Get, Listing, Node, NoNode, Stat, Steps, read_many


class QueueEntry(NamedTuple):
    token: Token
    prefix: str
    path: str


class LockNodes(NamedTuple):
    """The listings of a lock's node and its counter paths. Counter paths that were just deleted are omitted."""

    path: str
    node: Listing
    counters: dict[int, Listing]  # keyed by epoch, oldest first

    @property
    def entries(self) -> Sequence[QueueEntry]:
        """The contenders of all epochs in queue order, except those past the sequence limit, which will requeue."""
        return [
            QueueEntry(Token.of(epoch, each.number), each.prefix, f"{counter_path(self.path, epoch)}/{each.name}")
            for epoch, listing in self.counters.items()
            for each in sorted(contenders_in(listing.names))
            if 0 <= each.number < CEILING
        ]

    @property
    def is_empty(self) -> bool:
        """Whether the lock has only empty counter paths, without contenders or foreign nodes."""
        return 0 < len(self.counters) == len(self.node.names) and not any(
            listing.names for listing in self.counters.values()
        )

    @property
    def stats(self) -> Iterable[Stat]:
        return [self.node.stat, *(listing.stat for listing in self.counters.values())]

    @property
    def last_used(self) -> int:
        """The zxid of the last transaction that added or removed a child node."""
        return max(stat.pzxid for stat in self.stats)


def list_locks(paths: Sequence[str]) -> Steps[list[Any]]:
    """Return a `Listing` of each lock's children, or the error of that read.

    ZooKeeper versions that include the change ZOOKEEPER-4846 have a bug: if a lock is deleted and recreated while a
    server writes a snapshot, that server may, after a restart, return an empty listing although the lock has children.
    These *hidden* children can still be read by path. So if a listing has no counter path, this reads the epoch from
    the lock's data, and adds that epoch's counter path to the listing if the path exists.
    """
    listings = yield from read_many([Children(path) for path in paths])
    empty = [index for index, each in enumerate(listings) if isinstance(each, Listing) and not epochs_in(each.names)]
    nodes = yield from read_many([Get(paths[index]) for index in empty])
    named = [
        (index, epoch)
        for index, node in zip(empty, nodes, strict=True)
        if isinstance(node, Node)
        for epoch in epochs_in([str(fields_of(node.data).get("epoch"))])
    ]
    counters = yield from read_many([Exists(counter_path(paths[index], epoch)) for index, epoch in named])
    for (index, epoch), counter in zip(named, counters, strict=True):
        if not isinstance(counter, NoNode):
            listings[index] = Listing([*listings[index].names, str(epoch)], listings[index].stat)
    return listings


def is_orphaned(czxid: int, lock: object) -> bool:
    """Return whether a lock's node was deleted or recreated after the creation of a node below it.

    ``czxid`` is the creation id of the node below the lock (a counter path or a contender), and ``lock`` is the result
    of a later `Get` of the lock's node.

    ZooKeeper normally cannot delete a node that has children, but a restarted server can lose track of a lock's
    children (see `list_locks`). If that server is the leader and the lock is temporary, it deletes the lock's node as
    an empty container, although the counter path and its contenders remain. Another client can then recreate the lock
    and be granted it, so those contenders no longer exclude other clients.
    """
    return isinstance(lock, NoNode) or (isinstance(lock, Node) and lock.stat.czxid > czxid)


def read_lock_nodes(paths: Sequence[str]) -> Steps[Mapping[str, LockNodes | Exception]]:
    """List the nodes of each lock. A missing or unreadable lock maps to its exception, as with `read`."""
    found: dict[str, LockNodes | Exception] = {}
    counters: list[tuple[str, int]] = []
    listings = yield from list_locks(paths)
    for path, listing in zip(paths, listings, strict=True):
        found[path] = LockNodes(path, listing, {}) if isinstance(listing, Listing) else listing
        if isinstance(listing, Listing):
            counters += [(path, epoch) for epoch in epochs_in(listing.names)]
    listings = yield from read_many([Children(counter_path(path, epoch)) for path, epoch in counters])
    for (path, epoch), listing in zip(counters, listings, strict=True):
        lock = found[path]
        if isinstance(listing, Listing) and isinstance(lock, LockNodes):
            lock.counters[epoch] = listing
        elif not isinstance(listing, Listing | NoNode):
            found[path] = listing
    return found
