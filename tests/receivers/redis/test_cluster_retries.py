"""Retries on Redis Cluster. One node is enough for them, so unlike ``test_cluster.py``, this is in the first tier."""

from collections.abc import Iterator

import pytest
import redis
from redis.backoff import NoBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry

from zkfence_receivers import OutcomeUnknown, RedisReceiver
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedisCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalRedisCluster]:
    with LocalRedisCluster(masters=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalRedisCluster) -> Iterator[RedisCluster]:
    with cluster.client() as client:
        yield client


@pytest.mark.parametrize("op", [None, 2])
def test_only_numbered_writes_are_retried(cluster: LocalRedisCluster, client: RedisCluster, op: int | None) -> None:
    prefix = f"op-{op}"
    store = RedisReceiver(client, prefix=prefix)
    store.claim("r", stamp(7))
    key = f"{prefix}:{{r}}:data"
    pool = client.get_redis_connection(client.get_node_from_key(key)).connection_pool
    connection = pool.get_connection()
    connection.retry = Retry(NoBackoff(), 0)
    read = connection.read_response

    def lose(**options: bool) -> None:
        connection.read_response = read
        read(**options)
        raise redis.ConnectionError("lost")

    connection.read_response = lose
    pool.release(connection)
    with cluster.nodes[0].client() as direct:
        direct.config_resetstat()
        if op is None:
            with pytest.raises(OutcomeUnknown):
                store.apply_stamped("r", b"data", stamp(7, None))
        else:
            assert store.apply_stamped("r", b"data", stamp(7, op=op)).duplicate
        stats = direct.info("commandstats")
        assert sum(stats[name]["calls"] for name in stats if name == "cmdstat_fcall") == (1 if op is None else 2)
        assert stats["cmdstat_mset"]["calls"] == 1
