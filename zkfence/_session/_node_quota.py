"""Limit on the total path size of a session's ephemeral nodes, and tracking of nodes that are not yet held."""

import threading
from typing import Any, Final, Protocol

from .._errors import TooManyLocks

ContenderKey = tuple[str, str]  # lock path and GUID; a semaphore uses one GUID on several paths

# Closing a session writes one record with the paths of all its nodes. Followers cannot read a record larger than
# jute.maxbuffer (1 MB by default), which takes down the whole ensemble (ZOOKEEPER-4306).
LIMIT: Final = 900_000  # bytes
_LENGTH_PREFIX: Final = 4  # bytes


class QuotaNode(Protocol):
    guid: str
    lock_path: str
    quota: Any
    reserved: int


class NodeQuota:
    def __init__(self, pending_nodes: dict[int, ContenderKey]) -> None:
        """``pending_nodes`` is `Session.pending_nodes`: contenders that may have a node but were not granted a lock.

        `reserve` adds an entry under ``id(node)``, so that `remove_orphaned_nodes` does not delete the node. The entry
        is removed by `cancel`, or by `HeldLocks.add` when the lock is granted.
        """
        self._taken = 0
        self._pending_nodes = pending_nodes
        self._lock = threading.Lock()

    def reserve(self, node: QuotaNode, lock_name: str, path_length: int) -> None:
        """Reserve space for one node. Raises `TooManyLocks`."""
        size = path_length + _LENGTH_PREFIX
        with self._lock:
            if self._taken + size > LIMIT:
                raise TooManyLocks(lock_name, LIMIT)
            node.quota = self
            self._taken += size
            node.reserved = size
            self._pending_nodes[id(node)] = node.lock_path, node.guid

    def cancel(self, node: QuotaNode) -> None:
        """Release a node's reservation. Idempotent."""
        with self._lock:
            self._taken -= node.reserved
            node.reserved = 0
            self._pending_nodes.pop(id(node), None)
