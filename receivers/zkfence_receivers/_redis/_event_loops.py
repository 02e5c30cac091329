"""Reuse of redis-py's asyncio connection pools across event loops.

A connection is bound to the loop that created it. In another loop it can send but never receives the response, and
redis-py does not check for this. It affects programs that share a client between `asyncio.run` calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol, cast

from redis.asyncio.connection import ConnectionPool
from redis.asyncio.sentinel import SentinelConnectionPool

if TYPE_CHECKING:
    from redis.asyncio.cluster import ClusterNode
    from redis.asyncio.retry import Retry


class Connection(Protocol):
    """A typed subset of redis-py's asyncio connection interface."""

    retry: Retry

    async def connect(self) -> None: ...
    async def check_health(self) -> None: ...
    async def disconnect(self) -> None: ...
    def register_connect_callback(self, callback: Callable[[object], None]) -> None: ...
    async def send_packed_command(self, command: list[bytes]) -> None: ...
    async def read_response(self, disable_decoding: bool) -> object: ...


class Pool(Protocol):
    """A connection pool. The connections it returns may not be connected yet."""

    async def get_connection(self) -> Connection: ...
    async def release(self, connection: Connection) -> None: ...


class ClientPool:
    """Wraps a client's pool and discards connections that belong to earlier event loops."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._loop: asyncio.AbstractEventLoop | None = None

    async def get_connection(self) -> Connection:
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            if self._loop is not None and self._loop.is_running():
                raise RuntimeError("another one is using these")  # its locks could block a loop indefinitely
            self._loop = loop
            _forget_ended_loops(self._pool)
        connection = await cast(Pool, self._pool).get_connection()
        if _belongs_elsewhere(connection):
            await _hang_up(connection)
        return connection

    async def release(self, connection: Connection) -> None:
        try:  # noqa: SIM105  # faster than suppress() on this hot path
            await cast(Pool, self._pool).release(connection)
        except RuntimeError:
            pass  # a lock from another loop; this must not mask the request's outcome


class NodePool:
    """The connection pool of one cluster node."""

    def __init__(self, node: ClusterNode) -> None:
        self.node = node

    async def get_connection(self) -> Connection:
        connection = cast(Connection, self.node.acquire_connection())
        if _belongs_elsewhere(connection):
            await _hang_up(connection)
        return connection

    async def release(self, connection: Connection) -> None:
        node = cast(Any, self.node)
        give = getattr(node, "release", node._free.append)  # release() was added in redis-py 6.2
        give(connection)


def _belongs_elsewhere(connection: Connection) -> bool:
    writer = getattr(connection, "_writer", None)
    return writer is not None and writer._loop is not asyncio.get_running_loop()


async def _hang_up(connection: Connection) -> None:
    """Disconnect, so that the connection is reopened in the current loop."""
    with suppress(RuntimeError):  # the old loop is closed, but redis-py still resets the connection
        await connection.disconnect()


def _forget_ended_loops(pool: ConnectionPool) -> None:
    """Drop the idle connections and replace the locks that are bound to closed event loops."""
    inside = cast(Any, pool)
    idle = inside._available_connections
    idle[:] = [connection for connection in idle if not _has_ended(connection._writer)]
    for name, value in list(vars(pool).items()):
        if isinstance(value, asyncio.Lock | asyncio.Condition) and (
            _has_ended(value) or _has_ended(getattr(value, "_lock", None))
        ):
            setattr(pool, name, type(value)())
    if isinstance(pool, SentinelConnectionPool):
        for sentinel in pool.sentinel_manager.sentinels:
            _forget_ended_loops(sentinel.connection_pool)


def _has_ended(owner: object) -> bool:
    """Return whether the event loop of a stream or lock is closed."""
    loop = getattr(owner, "_loop", None)
    return loop is not None and loop.is_closed()
