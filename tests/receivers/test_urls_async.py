"""`aio.open_receiver` opens the same stores as the blocking function, with the same options."""

import asyncio
import gc
import warnings

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.tools.waiting import eventually
from zkfence_receivers import FileReceiver, RedisReceiver, SqliteReceiver, StaleToken, StoreFailed, aio, open_receiver
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis, LocalRedisCluster, LocalRedisSentinel

from .test_renewed_secrets import set_redis_password


async def write(store, token, resource="r"):
    await (await store.claim(resource, Grant(token))).write(b"%d" % token)


async def check_shared_with_blocking_receiver(store, url):
    await write(store, 8)
    with open_receiver(url) as blocking:
        assert blocking.claim("r", Grant(9)).read() == b"8"
    with pytest.raises(StaleToken):
        await write(store, 8)


@pytest.mark.parametrize(("url", "expect"), [("file:new?file_mode=640", FileReceiver), ("new.db", SqliteReceiver)])
def test_store_without_native_receiver_runs_in_threads(url, expect, tmp_path, monkeypatch):
    async def main():
        async with aio.open_receiver(url, expect) as store:
            assert isinstance(store, aio.ThreadedReceiver)
            await check_shared_with_blocking_receiver(store, url)

    monkeypatch.chdir(tmp_path)
    asyncio.run(main())


def test_postgres_gets_its_options_and_password_file(zkfence_postgres, tmp_path):
    async def main():
        async with aio.open_receiver(url, aio.PostgresReceiver) as store:
            await store.migrate()
            await check_shared_with_blocking_receiver(store, url)
            async with store.transaction("r", Grant(10)) as db:
                found = await db.execute("SELECT token, current_setting('application_name') FROM by_aio_url.marks")
                assert await found.fetchall() == [(10, "a b")]

    (tmp_path / "password").write_text(zkfence_postgres.password)
    url = "postgresql+asyncpg://{user}@{host}:{port}/{dbname}".format_map(conninfo_to_dict(zkfence_postgres.dsn))
    url += f"?schema=by_aio_url&application_name=a%20b&password_file={tmp_path}/password&max_connections=2"
    asyncio.run(main())


def check_redis(url, ports, password, *, tasks=1, between=lambda: None):
    async def main():
        async with aio.open_receiver(url, aio.RedisReceiver) as store:
            assert store.prefix == "a"
            await check_shared_with_blocking_receiver(store, url)
            await asyncio.gather(*(write(store, 1, f"task-{number}") for number in range(tasks)))
            password.write_text("second")
            await asyncio.to_thread(set_redis_password, ports, "second")  # the loop must see the disconnections
            await asyncio.to_thread(between)
            assert await (await store.claim("r", Grant(10))).read() == b"8"

    password.write_text("first")
    set_redis_password(ports, "first")
    url += f"&prefix=a&max_connections=2&socket_timeout=1m&password_file={password}"
    asyncio.run(main())


def test_redis_queues_tasks_renews_its_password_and_disconnects(tmp_path, caplog):
    with LocalRedis() as server, server.client() as admin:
        check_redis(f"redis://app@127.0.0.1:{server.port}/3?client_name=a", [server.port], tmp_path / "key", tasks=5)
        eventually(lambda: all(each["user"] != "app" for each in admin.client_list()), "the clients are closed")
        assert list(admin.info("keyspace")) == ["db3"]
    assert not caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["{node}?client_name=detected", "{closed},{node}?cluster=true"])
def test_redis_cluster(hosts, closed_address, tmp_path):
    with LocalRedisCluster(masters=1) as cluster:
        port = cluster.nodes[0].port
        url = "redis://app@" + hosts.format(node=f"127.0.0.1:{port}", closed=closed_address)
        check_redis(url, [port], tmp_path / "key")


@pytest.mark.slow
def test_redis_sentinel_follows_failover(closed_address, tmp_path):
    async def misspelt():
        async with aio.open_receiver(f"redis://127.0.0.1:{servers.port}?sentinel=misspelt") as store:
            await store.mark("r")

    with LocalRedisSentinel() as servers:
        url = f"redis://app@{closed_address},127.0.0.1:{servers.port}/1?sentinel={servers.name}&sentinel_username=app"
        ports = [servers.port, servers.master.port, servers.replica.port]
        check_redis(
            f"{url}&replicas=1&replicas_timeout=30s", ports, tmp_path / "key", tasks=5, between=servers.fail_over
        )
        with pytest.raises(StoreFailed, match="unknown master name"):
            asyncio.run(misspelt())


def test_redis_receiver_can_be_closed_in_a_later_event_loop():
    with LocalRedis() as server, warnings.catch_warnings(action="ignore", category=ResourceWarning):
        store = aio.open_receiver(server.url)
        for token in (8, 9):
            asyncio.run(write(store, token))
        asyncio.run(store.aclose())
        del store
        gc.collect()


@pytest.mark.parametrize("query", ["cluster=false&ssl_validate_ocsp=true", "cluster=true&ssl_ca_path=/etc/ssl/certs"])
def test_redis_option_of_the_blocking_client_is_not_ignored(query, closed_address):
    with pytest.raises(ValueError, match=r"has no option ssl_.*in_threads"):
        aio.open_receiver(f"rediss://{closed_address}?{query}")


def test_blocking_class_of_a_native_store_is_rejected(closed_address):
    with pytest.raises(TypeError, match=r"pass aio\.RedisReceiver"):
        aio.open_receiver(f"redis://{closed_address}", RedisReceiver)
