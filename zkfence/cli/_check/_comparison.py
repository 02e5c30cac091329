"""Finds nodes of a namespace that differ between servers, while workers keep changing the namespace.

Servers apply each write at different times, so two reads can differ although nothing is wrong. The comparison therefore
visits the servers in turn, twice. Each visit starts with a write, so its reads see at least what the previous visit
saw, and on healthy servers all visits together read one history in order. A stat never returns to an earlier value.
If a server shows the same stat in both its visits, every other server was visited in between, and must have shown that
stat too. A node that changed on no server, but differs between them, thus proves that their histories differ.

The converse does not hold. A node that changes during the comparison is skipped, and a loss that all servers share
leaves no difference.
"""

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Final

from ..._core._layout import Layout
from ..._core._operations import (
    Check,
    Children,
    Exists,
    Listing,
    Multi,
    NoNode,
    Stat,
    Steps,
    read,
    read_many,
    send,
    unwrap,
)
from ..._errors import AccessDenied
from ..._session._driver import Driver

MAX_LISTED_NAMES: Final = 10_000  # for a sample; ZooKeeper cannot paginate a listing
_SAMPLE: Final = 100  # nodes per level
_LEVELS: Final = 3  # locks, counter paths and contenders
_PATHS_PER_ROUND: Final = 1000  # the longer a round takes, the more nodes change during it

type Stats = Mapping[str, Stat | None]
"""One node's stat by server name, or ``None`` where the node does not exist."""


class Comparison:
    """A comparison of a namespace, or of a sample of it. If it is interrupted, the partial result is still usable."""

    def __init__(self, layout: Layout, *, everything: bool) -> None:
        self._layout = layout
        self._everything = everything
        self.differences: list[tuple[str, Stats]] = []
        self.servers = 0
        self.equal = 0
        self.changing = 0
        self.denied: str | None = None  # a path that this client may not read
        self.is_sample = False
        self.has_too_many_names = False
        self.is_finished = False

    def run(self, servers: Mapping[str, Driver]) -> None:
        """Compare the servers. Each driver's session must be connected to only that server."""
        self.servers = len(servers)
        for paths in batched(self._paths(list(servers.values())), _PATHS_PER_ROUND, strict=False):
            first = {name: driver.run(self._visit(paths)) for name, driver in servers.items()}
            second = {name: driver.run(self._visit(paths)) for name, driver in servers.items()}
            for index, path in enumerate(paths):
                before = [first[name][index] for name in servers]
                after = {name: second[name][index] for name in servers}
                self._judge(path, before, after)
        self.is_finished = True

    def _paths(self, drivers: Sequence[Driver]) -> list[str]:
        """Return paths that exist on at least one server. Nested namespaces are left out."""
        layout = self._layout
        paths = [layout.namespace, layout.epoch, layout.locks]
        if not self._everything and any(driver.run(self._count_names()) > MAX_LISTED_NAMES for driver in drivers):
            self.has_too_many_names = True
            return paths
        level = [layout.locks]
        for _ in range(_LEVELS):
            listed = Counter(path for driver in drivers for path in driver.run(self._children(level)))
            # Paths that a server lacks are sampled separately, because they are the most likely to differ.
            level = self._sample([path for path, count in listed.items() if count < len(drivers)])
            level += self._sample([path for path, count in listed.items() if count == len(drivers)])
            paths += level
        return paths

    def _sample(self, paths: list[str]) -> list[str]:
        if self._everything or len(paths) <= _SAMPLE:
            return paths
        self.is_sample = True
        return random.sample(paths, _SAMPLE)

    def _count_names(self) -> Steps[int]:
        (stat,) = yield from read(Exists(self._layout.locks))
        return 0 if isinstance(stat, NoNode | AccessDenied) else int(unwrap(stat).numChildren)

    def _children(self, parents: Sequence[str]) -> Steps[list[str]]:
        children: list[str] = []
        results = yield from read_many([Children(parent) for parent in parents])
        for parent, result in zip(parents, results, strict=True):
            if isinstance(result, AccessDenied):
                self.denied = parent
            elif not isinstance(result, NoNode):
                listing: Listing = unwrap(result)
                children += (f"{parent}/{name}" for name in listing.names)
        return children

    def _visit(self, paths: Sequence[str]) -> Steps[list[Stat | AccessDenied | None]]:
        # Unlike a sync, a write also waits for a quorum. A transaction that the leader rejects is still committed, as
        # an error, so it is a barrier too.
        replies = yield from send(Multi((Check(self._layout.namespace),)))
        if not isinstance(replies.results[0], NoNode | AccessDenied):
            unwrap(replies.results[0])
        results = yield from read_many([Exists(path) for path in paths])
        return [_stat_or_denial(result) for result in results]

    def _judge(self, path: str, before: Sequence[object], after: Mapping[str, Stat | AccessDenied | None]) -> None:
        stats = {name: stat for name, stat in after.items() if not isinstance(stat, AccessDenied)}
        if len(stats) < len(after):
            self.denied = path
        elif before != list(stats.values()):
            self.changing += 1
        elif len(set(stats.values())) > 1:
            self.differences.append((path, stats))
        elif None not in stats.values():
            self.equal += 1


def _stat_or_denial(result: object) -> Stat | AccessDenied | None:
    if isinstance(result, AccessDenied):
        return result
    return None if isinstance(result, NoNode) else unwrap(result)
