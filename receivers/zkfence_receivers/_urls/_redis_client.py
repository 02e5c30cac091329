"""Creation of the redis-py client for a store URL: standalone, cluster or Sentinel."""

# mypy: allow-untyped-calls, no-warn-return-any

from contextlib import ExitStack
from typing import Any, cast

from redis import Redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.connection import SSLConnection, parse_url
from redis.exceptions import ConnectionError, RedisError
from redis.retry import Retry
from redis.sentinel import Sentinel

from .._redis._errors import explain
from ._redis import ClientSettings, connecting


def open_client(settings: ClientSettings, clients: ExitStack) -> Redis | RedisCluster:
    """Create the client, which ``clients`` will close. Raises `StoreFailed` if a cluster is unreachable."""
    if settings.service:
        return _master(settings.service, settings, clients)
    if not settings.cluster:
        return clients.enter_context(Redis.from_url(settings.url, **settings.arguments))
    others = [ClusterNode(*host) for host in settings.hosts[1:]]
    with connecting():
        return clients.enter_context(RedisCluster.from_url(settings.url, startup_nodes=others, **settings.arguments))


def _master(service: str, settings: ClientSettings, clients: ExitStack) -> Redis:
    sentinel = _Sentinel(settings.hosts, sentinel_kwargs=settings.sentinel_arguments | {"retry": Retry(NoBackoff(), 0)})
    arguments: dict[str, Any] = {**settings.arguments, **parse_url(settings.url)}
    arguments["ssl"] = arguments.pop("connection_class", None) is SSLConnection
    # The retry looks up the new master after a failover.
    arguments["retry"] = Retry(NoBackoff(), 1, (ConnectionError,))
    master: Redis = sentinel.master_for(service, **arguments)
    for each in (*sentinel.sentinels, master):
        clients.enter_context(each)
    return master


class _Sentinel(Sentinel):
    """A Sentinel client that reports why no master was found, instead of listing its connection settings."""

    def discover_master(self, service_name: str) -> tuple[str, int]:
        failures = []
        for sentinel in self.sentinels:
            try:
                state = cast(Any, sentinel.sentinel_masters()).get(service_name)
                if state and self.check_master_state(state, service_name):
                    self.sentinels = sorted(self.sentinels, key=lambda each: each is not sentinel)
                    return state["ip"], state["port"]
                reason = "the master is down" if state else "unknown master name"
            except RedisError as error:
                reason = explain(error)
            failures.append("Sentinel {host}:{port}: ".format_map(sentinel.get_connection_kwargs()) + reason)
        raise RedisError(f"no master found for {service_name!r}. {'; '.join(failures)}")
