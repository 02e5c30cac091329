"""Carries exchanges out over a client's connections, for asyncio: a single server's, or those of a cluster."""

from __future__ import annotations

import asyncio
from asyncio import sleep
from collections.abc import Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast
from weakref import WeakSet

from redis.exceptions import ConnectionError, RedisClusterException, RedisError

from ..words import ReceiverError, UnsafeStore
from ._connections import ASKING, NotConnected, Redirects, Target
from ._errors import ANSWERS, is_last
from ._event_loops import Connection, NodePool, Pool
from ._protocol import Exchange
from ._server import Server
from ._settings import DurabilityOptions
from ._wire import Ask

if TYPE_CHECKING:
    from redis.asyncio.cluster import ClusterNode, RedisCluster

T = TypeVar("T")

_CANCEL_EVERY: Final = 0.05  # seconds


class Connections:
    """Sends requests over one pool's connections: see `_connections.Connections`."""

    def __init__(self, pool: Pool, options: DurabilityOptions) -> None:
        self.pool = pool
        self._server = Server(options)
        self._checked: WeakSet[Connection] = WeakSet()  # those whose server was checked since they were made

    async def masters(self) -> list[Connections]:
        """The servers that take writes, each by itself."""
        return [self]

    async def carry_out(self, exchange: Exchange[T], *, asking: bool = False) -> T:
        """Raises redis-py's errors, and what the exchange raises. ``asking``: as a cluster's ASK demands."""
        try:
            return await cancellable(self._carry_out(exchange, asking))
        except RuntimeError as error:
            raise ConnectionError(f"each event loop needs its own client and receiver: {error}") from error

    async def _carry_out(self, exchange: Exchange[T], asking: bool) -> T:
        connection = await self.pool.get_connection()
        try:
            if not exchange.resend:
                return await self._attempt(connection, exchange, asking)
            return await connection.retry.call_with_retry(
                lambda: self._attempt(connection, exchange, asking), lambda _: connection.disconnect()
            )
        except ReceiverError:
            raise  # after the last answer
        except BaseException as error:
            # An answer that is still on its way must not meet the next request; and after some errors, a server hangs
            # up, which the next request must not be blamed for.
            await connection.disconnect()
            if isinstance(error, NotConnected):
                raise error.reason from None
            raise
        finally:
            await self.pool.release(connection)

    async def _attempt(self, connection: Connection, exchange: Exchange[T], asking: bool) -> T:
        try:
            return await self._once(connection, exchange, asking)
        except UnsafeStore:
            # Behind a Sentinel, a new connection leads away from a master that has become a replica.
            await connection.disconnect()
            if exchange.unclear:
                raise
        return await self._once(connection, exchange, asking)

    async def _once(self, connection: Connection, exchange: Exchange[T], asking: bool) -> T:
        # Both here, and not as a part of sending: a failure proves that nothing was sent, and a health check that fails
        # makes the connection anew, perhaps to another server.
        try:
            await connection.connect()
            await connection.check_health()
        except RedisError as error:
            raise NotConnected(error) from None
        checked = connection in self._checked
        steps = exchange.steps(self._server, new_connection=not checked)
        try:
            ask = next(steps)
            while True:
                if ask.checked and not checked:
                    self._checked.add(connection)
                    connection.register_connect_callback(self._forget)
                    checked = True
                try:
                    answers = await _answers(connection, ask, asking)
                except BaseException as error:
                    ask = steps.throw(error)
                else:
                    ask = steps.send(answers)
        except StopIteration as done:
            result: T = done.value
            return result

    def _forget(self, connection: object) -> None:
        """Called by a connection that was made anew. A wrapped one calls in its own name: then forget all."""
        if connection in self._checked:
            self._checked.discard(cast(Connection, connection))
        else:
            self._checked.clear()


async def _answers(connection: Connection, ask: Ask, asking: bool) -> list[object]:
    if ask.pause:
        await sleep(ask.pause)
    await connection.send_packed_command([ASKING, ask.packed] if asking else [ask.packed])
    answers: list[object] = []
    for _ in range(ask.count + asking):
        try:
            answers.append(await connection.read_response(disable_decoding=True))
        except ANSWERS as error:
            answers.append(error)
            if is_last(error):
                answers += [error] * (ask.count + asking - len(answers))
                break
    return answers[asking:]


async def cancellable(steps: Coroutine[Any, Any, T]) -> T:
    """Await ``steps`` in a task of its own. When we are cancelled, it is cancelled again and again until it has ended.

    redis-py can lose a cancellation: it enters an ``asyncio.timeout`` of zero seconds for every connection that it
    takes from its pool, and that takes a cancellation which was asked for just before for its own. Then it would go on,
    and perhaps wait for ever.
    """
    task = asyncio.ensure_future(steps)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            task.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task], timeout=_CANCEL_EVERY)
        if not task.cancelled():
            task.exception()  # seen: asyncio need not complain of it
        raise


class ClusterConnections:
    """Sends each request to the master of its slot, and follows the cluster where that has moved."""

    def __init__(self, client: RedisCluster, options: DurabilityOptions) -> None:
        self._client = client
        self._options = options
        self._nodes: dict[str, Connections] = {}

    async def masters(self) -> list[Connections]:
        """The servers that take writes, each by itself."""
        await self._client.initialize()
        return [self._connections_to(node) for node in self._client.get_primaries()]

    async def carry_out(self, exchange: Exchange[T]) -> T:
        """Raises redis-py's errors, and what the exchange raises."""
        redirects = Redirects(resend=exchange.resend)
        target = Target()
        while True:
            try:
                connections = await self._find(target, exchange.key)
                return await connections.carry_out(exchange, asking=target.asked is not None)
            except RedisError as error:
                target = redirects.after(error)
                await sleep(target.pause)

    async def _find(self, target: Target, key: bytes) -> Connections:
        try:
            await self._client.initialize()  # does nothing where it has been done
            if target.refresh:
                await self._client.nodes_manager.initialize()
            if target.asked is not None:
                host, port = target.asked
                node = self._client.get_node(host=host, port=port)
                if node is None:
                    raise ConnectionError(f"the cluster redirected to an unknown node: {host}:{port}")
            else:
                node = self._client.get_node_from_key(key.decode())
                if node is None:
                    raise ConnectionError("no cluster node serves the resource's slot")
        except RedisClusterException as error:
            raise ConnectionError(f"cannot read the cluster topology: {error}") from error
        return self._connections_to(node)

    def _connections_to(self, node: ClusterNode) -> Connections:
        connections = self._nodes.get(node.name)
        if connections is None or cast(NodePool, connections.pool).node is not node:
            connections = self._nodes[node.name] = Connections(NodePool(node), self._options)
        return connections
