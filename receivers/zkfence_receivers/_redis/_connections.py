"""Carries exchanges out over a client's connections: a single server's, or those of a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from time import sleep
from typing import TYPE_CHECKING, Final, Protocol, TypeVar, cast
from weakref import WeakSet

from redis.exceptions import (
    AskError,
    ClusterDownError,
    ConnectionError,
    MovedError,
    RedisClusterException,
    RedisError,
    TimeoutError,
    TryAgainError,
)

from ..words import ReceiverError, UnsafeStore
from ._errors import ANSWERS, is_last
from ._protocol import Exchange
from ._server import Server
from ._settings import DurabilityOptions
from ._wire import Ask, pack

if TYPE_CHECKING:
    from collections.abc import Callable

    from redis import Redis
    from redis.cluster import ClusterNode, NodesManager, RedisCluster
    from redis.connection import ConnectionPool
    from redis.retry import Retry

T = TypeVar("T")

ASKING: Final = pack(b"ASKING")
_MOST_TARGETS: Final = 8
# Seconds between two tries while a cluster moves a slot or chooses a new master: 2 in all, most moves are shorter.
PAUSES: Final = (0.01, 0.02, 0.04, 0.08, 0.15, 0.3, 0.3, 0.3, 0.3, 0.3, 0.2)


class Connection(Protocol):
    """What is used of redis-py's connections, most of which have no types."""

    retry: Retry

    def connect(self) -> None: ...
    def check_health(self) -> None: ...
    def disconnect(self) -> None: ...
    def register_connect_callback(self, callback: Callable[[object], None]) -> None: ...
    def send_packed_command(self, command: list[bytes]) -> None: ...
    def read_response(self, disable_decoding: bool) -> object: ...


class NotConnected(Exception):
    """There is no connection, after all the tries that the client's retry policy allows. It is no error of redis-py's,
    so that the policy does not repeat them all for each try of the request."""

    def __init__(self, reason: RedisError) -> None:
        super().__init__(reason)
        self.reason = reason


class Connections:
    """Sends requests over one pool's connections, as often as that client's retry policy says.

    ``client.execute_command`` does the same, but does not tell whether it sent a command twice. That matters: a
    refusal of the second copy says nothing about the first one. Answers are bytes, whatever the client decodes.
    """

    def __init__(self, pool: ConnectionPool, options: DurabilityOptions) -> None:
        self.pool = pool
        self._server = Server(options)
        self._checked: WeakSet[Connection] = WeakSet()  # those whose server was checked since they were made

    def masters(self) -> list[Connections]:
        """The servers that take writes, each by itself."""
        return [self]

    def carry_out(self, exchange: Exchange[T], *, asking: bool = False) -> T:
        """Raises redis-py's errors, and what the exchange raises. ``asking``: as a cluster's ASK demands."""
        pooled = self.pool.get_connection()
        connection = cast(Connection, pooled)
        try:
            if not exchange.resend:
                return self._attempt(connection, exchange, asking)
            return connection.retry.call_with_retry(
                lambda: self._attempt(connection, exchange, asking), lambda _: connection.disconnect()
            )
        except ReceiverError:
            raise  # after the last answer
        except BaseException as error:
            # An answer that is still on its way must not meet the next request; and after some errors, a server hangs
            # up, which the next request must not be blamed for.
            connection.disconnect()
            if isinstance(error, NotConnected):
                raise error.reason from None
            raise
        finally:
            self.pool.release(pooled)

    def _attempt(self, connection: Connection, exchange: Exchange[T], asking: bool) -> T:
        try:
            return self._once(connection, exchange, asking)
        except UnsafeStore:
            # Behind a Sentinel, a new connection leads away from a master that has become a replica.
            connection.disconnect()
            if exchange.unclear:
                raise
        return self._once(connection, exchange, asking)

    def _once(self, connection: Connection, exchange: Exchange[T], asking: bool) -> T:
        # Both here, and not as a part of sending: a failure proves that nothing was sent, and a health check that fails
        # makes the connection anew, perhaps to another server.
        try:
            connection.connect()
            connection.check_health()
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
                    answers = _answers(connection, ask, asking)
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


def _answers(connection: Connection, ask: Ask, asking: bool) -> list[object]:
    if ask.pause:
        sleep(ask.pause)
    connection.send_packed_command([ASKING, ask.packed] if asking else [ask.packed])
    answers: list[object] = []
    for _ in range(ask.count + asking):
        try:
            answers.append(connection.read_response(disable_decoding=True))
        except ANSWERS as error:
            answers.append(error)
            if is_last(error):
                answers += [error] * (ask.count + asking - len(answers))
                break
    return answers[asking:]


class ClusterClient(Protocol):
    """What is used of redis-py's client for clusters, most of which has no types."""

    nodes_manager: NodesManager

    def get_primaries(self) -> Iterable[ClusterNode]: ...
    def get_node(self, host: str, port: int) -> ClusterNode | None: ...
    def get_node_from_key(self, key: bytes) -> ClusterNode | None: ...
    def get_redis_connection(self, node: ClusterNode) -> Redis: ...


class ClusterConnections:
    """Sends each request to the master of its slot, and follows the cluster where that has moved."""

    def __init__(self, client: RedisCluster, options: DurabilityOptions) -> None:
        self._client = cast(ClusterClient, client)
        self._options = options
        self._nodes: dict[str, Connections] = {}

    def masters(self) -> list[Connections]:
        """The servers that take writes, each by itself."""
        return [self._connections_to(node) for node in self._client.get_primaries()]

    def carry_out(self, exchange: Exchange[T]) -> T:
        """Raises redis-py's errors, and what the exchange raises."""
        redirects = Redirects(resend=exchange.resend)
        target = Target()
        while True:
            try:
                connections = self._find(target, exchange.key)
                return connections.carry_out(exchange, asking=target.asked is not None)
            except RedisError as error:
                target = redirects.after(error)
                sleep(target.pause)

    def _find(self, target: Target, key: bytes) -> Connections:
        try:
            if target.refresh:
                self._client.nodes_manager.initialize()
            if target.asked is not None:
                host, port = target.asked
                node = self._client.get_node(host=host, port=port)
                if node is None:
                    raise ConnectionError(f"the cluster redirected to an unknown node: {host}:{port}")
            else:
                node = self._client.get_node_from_key(key)
                if node is None:
                    raise ConnectionError("no cluster node serves the resource's slot")
        except RedisClusterException as error:
            raise ConnectionError(f"cannot read the cluster topology: {error}") from error
        return self._connections_to(node)

    def _connections_to(self, node: ClusterNode) -> Connections:
        pool = self._client.get_redis_connection(node).connection_pool
        connections = self._nodes.get(node.name)
        if connections is None or connections.pool is not pool:
            connections = self._nodes[node.name] = Connections(pool, self._options)
        return connections


@dataclass(frozen=True, slots=True)
class Target:
    """Where a request goes: to the node of its key, as the client knows it.

    ``refresh``: after a new look at the cluster. ``asked``: to this host and port instead, which an ASK has named.
    ``pause``: seconds to wait before.
    """

    refresh: bool = False
    asked: tuple[str, int] | None = None
    pause: float = 0.0


class Redirects:
    """Where one request goes next, after each error."""

    def __init__(self, *, resend: bool) -> None:
        self._resend = resend
        self._left = _MOST_TARGETS
        self._pauses = iter(PAUSES)
        self._lost = False

    def after(self, error: RedisError) -> Target:
        """Raises ``error`` where it is the end of it."""
        if isinstance(error, TryAgainError | ClusterDownError):
            pause = next(self._pauses, None)
            if pause is None:
                raise error
            self._left = _MOST_TARGETS
            return Target(refresh=isinstance(error, ClusterDownError), pause=pause)
        self._left -= 1
        if self._left > 0:
            if isinstance(error, AskError):
                return Target(asked=(error.host, error.port))
            if isinstance(error, MovedError):
                return Target(refresh=True)
            if isinstance(error, ConnectionError | TimeoutError) and self._resend and not self._lost:
                self._lost = True  # once: the client's retry policy has been followed for the node itself
                return Target(refresh=True)
        raise error
