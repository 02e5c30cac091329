"""Detects that a server has silently discarded this connection's watches, as ZooKeeper 3.9's online restore does.

A holder would never learn that its node was rolled back, and a waiter would never wake up. Reconnecting repairs both,
because a new connection invalidates the cache and rereads every node.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from kazoo.client import KazooClient
from kazoo.exceptions import NoWatcherError
from kazoo.protocol.serialization import write_string

from .._client._internals import any_watched_path, reconnect, submit, watchers_of
from .._logging import get_logger

_log: Final = get_logger()
_DATA_WATCH: Final = struct.pack("!i", 2)


class _CheckWatches(NamedTuple):
    """ZooKeeper's checkWatches request, which kazoo lacks."""

    path: str
    type: int = 17

    def serialize(self) -> bytes:
        return write_string(self.path) + _DATA_WATCH

    def deserialize(self, data: bytes, offset: int) -> None:
        return None


class WatchCheck:
    """Asks the server about one watch, since a restore discards all of them. It is the request's result object."""

    def __init__(self, client: KazooClient) -> None:
        self._client = client
        self._path = any_watched_path(client)
        if self._path is not None:
            submit(client, _CheckWatches(self._path), self)

    def ready(self) -> bool:
        return False

    def set(self, value: object = None) -> None:
        """The watch exists."""

    def set_exception(self, error: Exception) -> None:
        # Events precede later responses, so a watch that has fired is no longer in the client's table.
        if isinstance(error, NoWatcherError) and self._path and watchers_of(self._client, self._path):
            _log.warning("ZooKeeper has discarded this client's watches, probably in a restore. Reconnecting")
            self._client.handler.spawn(reconnect, self._client)  # queuing can block the connection's own thread
