"""Refuses a SQLAlchemy block whose connection another process shares, without sending a byte on that connection.

A checkout and the start of a transaction already use the socket: for ``pool_pre_ping``, an isolation level, or the
user's listeners. The connections that a block could get are therefore tested before both.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy.engine import Connection
from sqlalchemy.pool import (
    AssertionPool,
    AsyncAdaptedQueuePool,
    NullPool,
    Pool,
    QueuePool,
    SingletonThreadPool,
    StaticPool,
)

from .._inherited import inherited, is_inherited, refuse_inherited_entries
from .._open_blocks import unwrapped
from .._sockets import disconnect

# The pools whose connection a refusal has dropped. A later block must not silently get a new one, without its settings.
_refused_pools: Final[WeakSet[Pool]] = WeakSet()


def refuse_inherited_pool(pool: Pool, resource: str) -> None:
    """Raise if a checkout could return an inherited connection. It stays in the pool, so every block is refused."""
    if pool in _refused_pools:
        raise inherited(resource)
    refuse_inherited_entries(_idle_records(pool), resource, attrgetter("driver_connection"))


def refuse_inherited_connections(connections: Iterable[Connection], resource: str) -> None:
    """Raise if any of these checked-out connections is inherited, after dropping each one that is."""
    shared = [each for each in connections if _is_shared(each)]
    for connection in shared:
        proxy: Any = connection.connection
        if not isinstance(proxy._pool, NullPool):  # whose users cannot rely on a connection's settings
            _refused_pools.add(proxy._pool)  # not the engine's pool, which the child may have replaced
        disconnect(unwrapped(proxy.driver_connection))  # a ROLLBACK would end the other process's transaction
        connection.invalidate()
    if shared:
        raise inherited(resource)


def _is_shared(connection: Connection) -> bool:
    if connection.closed or connection.invalidated:
        return False
    return is_inherited(unwrapped(connection.connection.driver_connection))


def _idle_records(pool: Pool) -> list[object]:
    """Return a copy of the pool's idle records. No public interface shows them without a checkout."""
    if isinstance(pool, QueuePool):
        queue: Any = pool._pool
        return list(queue._queue._queue if isinstance(pool, AsyncAdaptedQueuePool) else queue.queue)
    if isinstance(pool, SingletonThreadPool):
        return list(pool._all_conns)
    if isinstance(pool, StaticPool) and "connection" in vars(pool):  # reading the property would connect
        return [pool.connection]
    if isinstance(pool, AssertionPool) and pool._conn is not None:
        return [pool._conn]
    return []
