"""The asyncio version of `_redis_client`. Its clients connect only when they are used."""

# mypy: allow-untyped-calls, no-warn-return-any

import inspect
from contextlib import AsyncExitStack, suppress
from typing import Any, cast

from redis.asyncio import BlockingConnectionPool, Redis
from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.asyncio.connection import SSLConnection, parse_url
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel, SentinelConnectionPool
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError, RedisError

from .._redis._errors import explain
from ._redis import ClientSettings


def open_async_client(settings: ClientSettings, clients: AsyncExitStack) -> Redis | RedisCluster:
    """Create the client, which ``clients`` will close. Raises `ValueError` for an option that it lacks."""
    _check_options(settings)
    # Connections of an earlier event loop cannot be shut down, only left to the garbage collector.
    clients.enter_context(suppress(RuntimeError))
    if settings.service:
        return _master(settings.service, settings, clients)
    client: Redis | RedisCluster
    if settings.cluster:
        others = [ClusterNode(*host) for host in settings.hosts[1:]]
        client = RedisCluster.from_url(settings.url, startup_nodes=others, **settings.arguments)
    else:  # the default pool fails when tasks outnumber its connections, whereas this one queues them
        client = Redis.from_pool(BlockingConnectionPool.from_url(settings.url, **settings.arguments))
    clients.push_async_callback(client.aclose)
    return client


def _check_options(settings: ClientSettings) -> None:
    """Reject the options that only the blocking client has, such as those for OCSP, instead of ignoring them."""
    classes = [RedisCluster] if settings.cluster else SSLConnection.__mro__
    known = {"connection_class", "max_connections", "path"}.union(*(inspect.signature(c).parameters for c in classes))
    if unknown := sorted(parse_url(settings.url).keys() - known):
        raise ValueError(
            f"redis-py's asyncio {'cluster ' if settings.cluster else ''}client has no option {unknown[0]}: remove it "
            "from the store URL, or use aio.in_threads(zkfence_receivers.open_receiver(url))"
        )


def _master(service: str, settings: ClientSettings, clients: AsyncExitStack) -> Redis:
    sentinel = _Sentinel(settings.hosts, sentinel_kwargs=settings.sentinel_arguments | {"retry": Retry(NoBackoff(), 0)})
    arguments: dict[str, Any] = {**settings.arguments, **parse_url(settings.url)}
    arguments["ssl"] = arguments.pop("connection_class", None) is SSLConnection
    arguments["retry"] = Retry(NoBackoff(), 1, (ConnectionError,))
    master: Redis = sentinel.master_for(service, connection_pool_class=_MasterPool, **arguments)
    for each in (*sentinel.sentinels, master):
        clients.push_async_callback(each.aclose)
    return master


class _MasterPool(SentinelConnectionPool, BlockingConnectionPool):  # type: ignore[misc]
    """Connections to the current master, for which tasks queue."""


class _Sentinel(Sentinel):
    async def discover_master(self, service_name: str) -> tuple[str, int]:
        failures = []
        for sentinel in self.sentinels:
            try:
                state = cast(Any, await sentinel.sentinel_masters()).get(service_name)
                if state and self.check_master_state(state, service_name):
                    self.sentinels = sorted(self.sentinels, key=lambda each: each is not sentinel)
                    return state["ip"], state["port"]
                reason = "the master is down" if state else "unknown master name"
            except RedisError as error:
                reason = explain(error)
            failures.append("Sentinel {host}:{port}: ".format_map(sentinel.get_connection_kwargs()) + reason)
        raise RedisError(f"no master found for {service_name!r}. {'; '.join(failures)}")
