"""RedisReceiver rejects servers whose durability settings are unsafe or hidden, but still reads from them."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence_receivers import ReceiverError, RedisReceiver, Stamp, StoreFailed, Token, UnsafeStore, aio
from zkfence_receivers._redis import _durability
from zkfence_receivers.testing import LocalRedis

from .tools.hanging import LONG_TIMEOUT

STAMP = Stamp(Token(7), "n/l", "guid-a", op=1)
SAFE = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "aof-load-truncated": "no",
    "maxmemory-policy": "noeviction",
}


@pytest.fixture(autouse=True)
def client(server: LocalRedis) -> Iterator[redis.Redis]:
    """Yield a client of an empty server, and restore the safe settings after the test."""
    with server.client() as client:
        client.flushall()
        client.script_flush()
        yield client
        for name, value in SAFE.items():
            client.config_set(name, value)
        eventually(lambda: client.info("persistence")["aof_rewrite_in_progress"] == 0, "no rewrite goes on")


def test_first_request_verifies_durable_server(client: redis.Redis) -> None:
    store = RedisReceiver(client)
    assert store.durability == "unverified"
    store.claim("r", STAMP)
    assert store.durability == "verified"
    assert RedisReceiver(client).check() == "verified"


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("appendonly", "no"),
        ("appendfsync", "everysec"),
        ("appendfsync", "no"),
        ("no-appendfsync-on-rewrite", "yes"),
        ("aof-load-truncated", "yes"),
        ("maxmemory-policy", "allkeys-lru"),
    ],
)
def test_unsafe_setting_is_rejected_with_fix_in_message(client: redis.Redis, setting: str, value: str) -> None:
    client.config_set(setting, value)
    client.set("other", "data")
    store = RedisReceiver(client)
    for attempt in (store.check, lambda: store.claim("r", STAMP), lambda: store.apply_stamped("r", b"", STAMP)):
        with pytest.raises(UnsafeStore) as caught:
            attempt()
        message = str(caught.value)
        assert f"{setting} is {value!r}" in message
        assert f"CONFIG SET {setting} {SAFE[setting]}" in message
        assert f"`{setting} {SAFE[setting]}` to redis.conf" in message
        assert ("erases all existing keys" in message) == (setting == "appendonly")
        assert ("free disk space" in message) == (setting == "appendonly")
        assert ("Only after the append-only file has been written" in message) == (setting == "appendfsync")
        assert ("zkfence docs redis-aof-load-truncated" in message) == (setting == "aof-load-truncated")
        assert [name for name in SAFE if f"{name} is" in message] == [setting]
        assert ("asserted" in message) == (setting != "maxmemory-policy")
    assert client.dbsize() == 1
    client.config_set(setting, SAFE[setting])
    eventually(lambda: client.info("persistence")["aof_rewrite_in_progress"] == 0, "no rewrite goes on")
    store.claim("r", STAMP).write(b"data")  # the same receiver works once the setting is fixed
    assert store.durability == "verified"


def test_all_unsafe_settings_are_reported_together(client: redis.Redis) -> None:
    client.config_set("appendfsync", "everysec")
    client.config_set("maxmemory-policy", "allkeys-random")
    with pytest.raises(UnsafeStore, match=r"appendfsync is 'everysec'.*maxmemory-policy is 'allkeys-random'"):
        RedisReceiver(client).claim("r", STAMP)


def test_stock_server_gets_short_advice_only_until_it_is_used() -> None:
    stock = {"appendonly": "no", "appendfsync": "everysec", "aof-load-truncated": "yes"}
    with LocalRedis(config=stock) as server, server.client() as client, server.client(db=5) as other:
        with pytest.raises(UnsafeStore, match=r"appendonly is 'no'.*appendfsync is 'everysec'") as caught:
            RedisReceiver(client).claim("r", STAMP)
        assert str(caught.value).endswith(
            "restart it with --appendonly yes --appendfsync always --aof-load-truncated no"
        )
        assert len(str(caught.value)) < 350
        for use in (lambda: other.rpush("queue", "job"), lambda: other.lpop("queue"), other.save):
            use()
            with pytest.raises(UnsafeStore, match="erases all existing keys"):
                RedisReceiver(client).claim("r", STAMP)


def test_empty_server_that_may_have_ignored_its_snapshot_is_not_told_to_restart() -> None:
    with LocalRedis(config={"appendfsync": "everysec"}) as server, server.client() as client:
        with pytest.raises(UnsafeStore, match="CONFIG SET appendfsync always") as caught:
            RedisReceiver(client).claim("r", STAMP)
        assert "restart" not in str(caught.value)


def test_server_without_config_needs_an_assertion_and_must_not_evict_marks() -> None:
    for policy in ("volatile-lru", "allkeys-lru"):
        config = {"rename-command": "CONFIG hidden", "maxmemory-policy": policy}
        with LocalRedis(config=config) as server, server.client() as client:
            with pytest.raises(UnsafeStore, match="CONFIG GET is unavailable") as caught:
                RedisReceiver(client).claim("r", STAMP)
            assert "Grant" not in str(caught.value)
            store = RedisReceiver(client, durability="asserted")
            if policy == "allkeys-lru":
                with pytest.raises(UnsafeStore, match="marks can be evicted"):
                    store.claim("r", STAMP)
                assert client.dbsize() == 0
                client.execute_command("hidden", "SET", "maxmemory-policy", "noeviction")
            store.claim("r", STAMP).write(b"data")


def test_replica_is_rejected(client: redis.Redis, closed_address: str) -> None:
    client.execute_command("REPLICAOF", *closed_address.split(":"))
    try:
        with pytest.raises(UnsafeStore, match="role is slave"):
            RedisReceiver(client).claim("r", STAMP)
        for attempt in (
            lambda store: store.claim("r", STAMP),
            lambda store: store.apply_stamped("r", b"", STAMP),
        ):
            with pytest.raises(UnsafeStore, match="replica; connect to the master"):
                attempt(RedisReceiver(client, durability="asserted"))
        assert client.dbsize() == 0
    finally:
        client.execute_command("REPLICAOF", "NO", "ONE")


def test_volatile_eviction_policy_is_accepted(client: redis.Redis) -> None:
    client.config_set("maxmemory-policy", "volatile-ttl")
    store = RedisReceiver(client)
    store.claim("r", STAMP).write(b"data")
    assert store.durability == "verified"
    assert {client.ttl(key) for key in client.keys("zkfence:*")} == {-1}


def test_server_is_rejected_until_first_aof_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_durability, "AOF_POLL_ATTEMPTS", 1)
    with LocalRedis(config={"appendonly": "no"}) as server, server.client() as client:
        for number in range(100):
            client.set(f"filler-{number}", "x")
        client.config_set("rdb-key-save-delay", 100_000)  # microseconds per key
        client.config_set("appendonly", "yes")
        store = RedisReceiver(client)
        with pytest.raises(UnsafeStore, match="still being created"):
            store.claim("r", STAMP)
        client.config_set("appendonly", "no")  # terminates the slow AOF rewrite process
        client.config_set("rdb-key-save-delay", 1000)
        client.config_set("appendonly", "yes")
        monkeypatch.setattr(_durability, "AOF_POLL_ATTEMPTS", 1000)
        store.claim("r", STAMP).write(b"data")  # waits until the AOF is written
        assert client.info("persistence")["aof_rewrite_in_progress"] == 0


def test_routine_aof_rewrite_is_accepted(client: redis.Redis) -> None:
    store = RedisReceiver(client)
    store.claim("r", STAMP).write(os.urandom(1000))
    client.bgrewriteaof()
    eventually(lambda: client.info("persistence")["aof_rewrite_in_progress"] == 0, "no rewrite goes on")
    client.mset({f"filler-{number}": "x" for number in range(10)})
    client.config_set("rdb-key-save-delay", 10_000_000)  # microseconds per key, so that the rewrite outlasts the test
    try:
        client.bgrewriteaof()
        eventually(lambda: client.info("persistence")["aof_rewrite_in_progress"] == 1, "a rewrite goes on")
        assert store.check() == "verified"
    finally:
        client.config_set("rdb-key-save-delay", 0)
        client.config_set("appendonly", "no")  # terminates the slow AOF rewrite process


def test_asserted_durability_skips_verification(client: redis.Redis) -> None:
    client.config_set("appendfsync", "everysec")
    store = RedisReceiver(client, durability="asserted")
    handle = store.claim("r", STAMP)
    handle.write(b"data")
    assert handle.read() == b"data"
    assert store.check() == "asserted"
    assert store.durability == "asserted"


@pytest.mark.parametrize("forbidden", [["-config"], ["-info"], ["-info", "-config", "-client"]])
def test_hidden_settings_are_refused_unless_asserted(server, client, forbidden):
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~zkfence:*", "+@all", *forbidden)
    with server.client(username="worker", password="secret") as worker:
        store = RedisReceiver(worker)
        with pytest.raises(UnsafeStore, match=r"cannot read .* Grant .*asserted"):
            store.claim("r", STAMP)
        assert (store.durability, client.dbsize()) == ("unverified", 0)
        RedisReceiver(worker, durability="asserted").claim("r", STAMP).write(b"data")


@pytest.mark.parametrize("rules", ["+fcall", *slow("-fcall")])
def test_refused_server_stays_readable(server, client, rules):
    RedisReceiver(client).claim("r", STAMP).write(b"data")
    client.config_set("aof-load-truncated", "yes")
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~zkfence:*", "+@all", rules)
    client.function_flush()
    with server.client(username="worker", password="secret") as reader:
        store = RedisReceiver(reader)
        assert store.snapshot("r").open("rb").read() == b"data"
        with pytest.raises(UnsafeStore):  # the read has not vouched for its connection
            store.claim("r", replace(STAMP, token=Token(8)))
    assert (
        subprocess.check_output([Path(sys.executable).with_name("zkfence"), "get", "r", "--store", server.url])
        == b"data"
    )


def test_change_checks_the_server_after_a_read_found_its_functions_gone(client):
    """Behind a proxy, a connection outlives its server, and the missing library is the only sign of that."""
    handle = RedisReceiver(client).claim("r", STAMP)
    client.function_flush()
    client.config_set("appendfsync", "everysec")
    assert handle.read() is None
    with pytest.raises(UnsafeStore, match="appendfsync"):
        handle.write(b"data")


def test_server_without_an_append_only_file_is_not_sent_to_the_rewrite(client):
    client.config_set("appendonly", "no", "aof-load-truncated", "yes")
    client.set("other", "data")
    with pytest.raises(UnsafeStore, match="CONFIG SET aof-load-truncated no") as caught:
        RedisReceiver(client).check()
    assert "docs redis-aof-load-truncated" not in str(caught.value)


@pytest.mark.parametrize("durability", ["verify", "asserted"])
def test_selected_database_is_refused(server, client, durability):
    with server.client() as selected, server.client(db=3) as configured:
        selected.select(3)
        store = RedisReceiver(selected, durability=durability)
        for _ in range(2):
            with pytest.raises(ReceiverError, match="Pass db="):
                store.claim("r", STAMP)
        assert client.info("keyspace") == {}
        RedisReceiver(configured, durability=durability).claim("r", STAMP).write(b"data")
        assert selected.get("zkfence:{r}:data") == b"data"


@pytest.mark.parametrize(("base", "receiver"), [(redis.Redis, RedisReceiver), (redis.asyncio.Redis, aio.RedisReceiver)])
def test_only_a_subclass_that_overrides_execute_command_is_refused(monkeypatch, base, receiver):
    class Prefixing:
        def execute_command(self, *words, **options): ...

    with pytest.raises(TypeError, match=r"bypass Prefixing\.execute_command"):
        receiver(type("Client", (Prefixing, base), {})())
    monkeypatch.setattr(base, "execute_command", Prefixing.execute_command)  # as tracing libraries do
    assert receiver(type("Client", (base,), {})()).prefix == "zkfence"


def test_unsafe_setting_is_detected_without_config_permission(server: LocalRedis, client: redis.Redis) -> None:
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~zkfence:*", "+@all", "-config")
    with server.client(username="worker", password="secret") as worker:
        client.config_set("maxmemory-policy", "allkeys-lfu")
        with pytest.raises(UnsafeStore, match="maxmemory-policy"):
            RedisReceiver(worker).claim("r", STAMP)
        client.config_set("maxmemory-policy", "noeviction")
        client.config_set("appendonly", "no")
        with pytest.raises(UnsafeStore, match="appendonly"):
            RedisReceiver(worker).claim("r", STAMP)


@pytest.mark.parametrize(
    ("policy", "evicts"),
    [("optimistic-volatile", True), ("eviction", True), ("noeviction", False), ("volatile-ttl", False), ("", False)],
)
def test_eviction_policy_of_a_compatible_server_must_be_known_to_be_safe(policy, evicts) -> None:
    with pytest.raises(UnsafeStore, match=policy) if evicts else nullcontext():
        _durability.check_eviction("r", {"maxmemory_policy": policy} if policy else {})


def report_version(monkeypatch, fields):
    """Replace the version fields in the server's responses to INFO."""

    def read_response(*arguments, **options):
        response = read(*arguments, **options)
        return re.sub(rb"redis_version:\S+", fields, response) if isinstance(response, bytes) else response

    read = redis.Connection.read_response
    monkeypatch.setattr(redis.Connection, "read_response", read_response)


@pytest.mark.parametrize("durability", ["verify", "asserted"])
def test_redis_6_is_refused_but_stays_readable(client, monkeypatch, durability):
    RedisReceiver(client).claim("r", STAMP).write(b"data")
    store = RedisReceiver(client, durability=durability)
    report_version(monkeypatch, b"redis_version:6.2.14")
    for attempt in (store.check, lambda: store.claim("r", replace(STAMP, token=Token(8)))):
        with pytest.raises(UnsafeStore, match=r"6\.2\.14, and zkfence needs Redis 7.*move-redis`$"):
            attempt()
    assert (store.mark("r").token, store.snapshot("r").open("rb").read()) == (7, b"data")
    monkeypatch.undo()
    store.claim("r", replace(STAMP, token=Token(8))).write(b"upgraded")


@pytest.mark.parametrize(
    "fields", [b"redis_version:10.0.0", b"", b"redis_version:hidden", b"redis_version:6.2.6\r\nupstash_version:1.12.3"]
)
def test_newer_hidden_or_compatible_version_is_accepted(client, monkeypatch, fields):
    report_version(monkeypatch, fields)
    RedisReceiver(client).claim("r", STAMP).write(b"data")
    assert client.get("zkfence:{r}:data") == b"data"


def test_managed_service_without_config_needs_asserted_durability() -> None:
    with LocalRedis(config={"rename-command": 'CONFIG ""'}) as server, server.client() as client:
        with pytest.raises(UnsafeStore, match="appendfsync, no-appendfsync-on-rewrite"):
            RedisReceiver(client).claim("r", STAMP)
        RedisReceiver(client, durability="asserted").claim("r", STAMP).write(b"data")


def test_settings_are_rechecked_after_restart() -> None:
    with LocalRedis(config={"appendfsync": "everysec"}) as server, server.client() as client:
        client.config_set("appendfsync", "always")  # not saved to redis.conf, so lost on restart
        store = RedisReceiver(client)
        handle = store.claim("r", STAMP)
        handle.write(b"one")
        server.kill()
        server.restart()
        with pytest.raises(UnsafeStore, match="appendfsync is 'everysec'"):
            handle.write(b"two")
        assert client.get("zkfence:{r}:data") == b"one"
        client.config_set("appendfsync", "always")
        handle.write(b"two")
        assert handle.read() == b"two"


def test_check_fails_for_unreachable_server(closed_address: str) -> None:
    with (
        redis.Redis.from_url(f"redis://{closed_address}", retry=Retry(NoBackoff(), 0)) as nowhere,
        pytest.raises(StoreFailed, match="could not be read"),
    ):
        RedisReceiver(nowhere).check()


def test_health_check_reconnect_verifies_new_server(server: LocalRedis) -> None:
    """The address now points to another server, and redis-py reconnects in the middle of a request."""
    with LocalRedis(config={"appendfsync": "everysec"}) as other, other.client() as client:
        RedisReceiver(client, durability="asserted").claim("r", STAMP)  # load the function library on the other server
        with server.client(**LONG_TIMEOUT, health_check_interval=1, retry=Retry(NoBackoff(), 1)) as moving:
            store = RedisReceiver(moving)
            store.claim("r", STAMP)
            connection = moving.connection_pool.get_connection()
            connection.port, connection.next_health_check = other.port, -1
            connection.update_current_socket_timeout(0.1)  # applies only until the connection is reopened
            moving.connection_pool.release(connection)
            server.pause()
            try:
                with pytest.raises(UnsafeStore, match="appendfsync"):
                    store.claim("r", replace(STAMP, token=Token(8)))
            finally:
                server.resume()
        assert client.get("zkfence:{r}:mark").startswith(b"2 7 ")


def test_changed_setting_is_detected_on_reconnect(client: redis.Redis, server: LocalRedis) -> None:
    with server.client() as worker:
        store = RedisReceiver(worker)
        handle = store.claim("r", STAMP)
        client.config_set("appendfsync", "everysec")
        worker.connection_pool.disconnect()
        with pytest.raises(UnsafeStore, match="appendfsync"):
            handle.write(b"data")
        client.config_set("appendfsync", "always")
        handle.write(b"data")
