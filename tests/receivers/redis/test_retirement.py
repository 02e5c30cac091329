"""Mark retirement on Redis: deleting marks, enforcing floors, and the preconditions for retiring."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
import redis.asyncio

from tests.tools.waiting import TIMEOUT
from zkfence_receivers import (
    MarkCorrupt,
    Mode,
    ReceiverError,
    RedisReceiver,
    StaleToken,
    StoreFailed,
    Token,
    UnsafeStore,
    aio,
)
from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.words import Stamp

from .tools.backends import Backend
from .tools.documented import WORKER, make_worker
from .tools.wire import valkey

FLOOR = Token.of(5, 0)  # chosen so that its decimal form ends with a zero
FLOORS = "zkfence:{}:floors"
[EARLIER] = json.loads((Path(__file__).parents[2] / "compat" / "071ce48" / "redis.stored").read_text())["functions"]


def stamp(token: int, lock: str = "n/order-1", mode: Mode = Mode.WRITE) -> Stamp:
    return Stamp(Token(token), lock, f"holder-{token}", mode)


def retire(store: RedisReceiver, prefix: str = "n/order-", floor: Token = FLOOR) -> int:
    store._raise_floor(prefix, floor, all_upgraded=True)
    return sum(store._retire(prefix))


def add_user(client: redis.Redis, *rules: str) -> None:
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "+@all", *rules)


@pytest.fixture
def client(server: LocalRedis) -> Iterator[redis.Redis]:
    with server.client() as client:
        client.flushall()
        client.function_flush()
        client.acl_deluser("worker")
        yield client


@pytest.fixture
def store(backend: Backend) -> Iterator[RedisReceiver]:
    with backend.client() as client:
        client.flushall()
        yield RedisReceiver(client)


@pytest.fixture
def admin(backend: Backend) -> Iterator[RedisReceiver]:
    with backend.server.client() as client:
        yield RedisReceiver(client)


def test_all_stale_requests_are_rejected_after_mark_is_retired(
    store: RedisReceiver, admin: RedisReceiver, backend: Backend
) -> None:
    handle = store.claim("r", stamp(7))
    handle.run_script("redis.call('SET', KEYS[1], 'kept')", ["own"])
    assert retire(admin) == 1

    def pipeline() -> None:
        with handle.pipeline() as pipe:
            pipe.set("own", "stale")

    async def claim() -> None:
        async with redis.asyncio.Redis(host=backend.server.host, port=backend.server.port, protocol=3) as client:
            await aio.RedisReceiver(client).claim("r", stamp(7))

    for request in (
        handle.read,
        handle.delete,
        pipeline,
        lambda: handle.write(b"stale"),
        lambda: handle.run_script("redis.call('SET', KEYS[1], 'stale')", ["own"]),
        lambda: store.claim("r", stamp(FLOOR - 1)),
        lambda: store.adopt("r", stamp(7)),
        lambda: store.apply_stamped("r", b"stale", stamp(7)),
        lambda: asyncio.run(claim()),
    ):
        with pytest.raises(StaleToken) as caught:
            request()
        assert caught.value.floor == FLOOR
    assert store.mark("r") is None
    current = store.claim("r", stamp(FLOOR))
    assert current.run_script("return redis.call('GET', KEYS[1])", ["own"]) == b"kept"


def test_recreated_mark_still_rejects_old_holders(store: RedisReceiver, admin: RedisReceiver) -> None:
    handle = store.claim("other", stamp(7))
    retire(admin)
    store.claim("r", stamp(FLOOR))
    with pytest.raises(StaleToken):
        store.claim("r", stamp(FLOOR - 2, mode=Mode.READ))
    store.claim("other", stamp(3, "n/user-1"))
    with pytest.raises(StaleToken):
        handle.write(b"stale")


def test_deletes_only_matching_marks_below_floor_without_data(backend: Backend) -> None:
    with backend.server.client() as client:
        client.flushall()
        store, neighbor = RedisReceiver(client, prefix="[a]*"), RedisReceiver(client, prefix="a")
        for number in range(450):
            client.set(f"[a]*:{{{number}}}:mark", "2 7 6 1 n/é%* h 0 - - +")
        store.claim("data", stamp(7, "n/é%*")).write(b"")
        store.claim("current", stamp(FLOOR, "n/é%*"))
        store.claim("other-lock", stamp(7, "n/éa"))
        store.claim("two:spellings", stamp(8, "n/é%*"))
        client.set("[a]*:{two:spellings}:mark", "2 7 6 1 n/é%* h 0 - - +")
        client.set("[a]*:{corrupt}:mark", "?")
        neighbor.claim("r", stamp(7, "n/é%*"))
        assert store._count_retirable("n/é%", FLOOR) == 450
        assert sum(store._retire("n/é%")) == 0
        assert store._raise_floor("n/é%", FLOOR, all_upgraded=True) == FLOOR
        batches = list(store._retire("n/é%"))
        assert max(batches) < sum(batches) == 450
        assert len(client.keys("*:mark")) == 7
        assert (store._floors(), neighbor._floors()) == ({"n/é%": FLOOR}, {})


def test_floors_only_rise_and_highest_match_applies(store: RedisReceiver, admin: RedisReceiver) -> None:
    highest = Token.of(2**32 - 1, 0)
    retire(admin, "n/", highest)
    retire(admin)
    assert admin._raise_floor("n/", FLOOR, all_upgraded=True) == highest
    with pytest.raises(StaleToken):
        store.claim("r", stamp(highest - 1))
    store.claim("r", stamp(1, "m/order-1"))


def test_pipelines_and_scripts_cannot_change_floors(client: redis.Redis) -> None:
    handle = RedisReceiver(client).claim("r", stamp(7))
    with pytest.raises(ReceiverError, match="reserved"), handle.pipeline() as pipe:
        pipe.delete(FLOORS)
    with pytest.raises(redis.ResponseError, match="must not use"):
        handle.run_script("redis.call('DEL', ARGV[1])", args=[FLOORS])


@pytest.mark.parametrize("damage", [("SET", "?"), ("SET", '{"n/": 5}'), ("SET", '["5"]'), ("RPUSH", "5")])
def test_corrupt_floors_affect_only_unmarked_resources(client: redis.Redis, damage: tuple[str, str]) -> None:
    store = RedisReceiver(client)
    store.claim("marked", stamp(7))
    client.execute_command(damage[0], FLOORS, damage[1])
    store.claim("marked", stamp(8)).write(b"data")
    for request in (lambda: store.claim("r", stamp(7)), lambda: retire(store)):
        with pytest.raises(MarkCorrupt, match="valid floors"):
            request()


def test_retirement_requires_confirmation_and_safe_settings(client: redis.Redis) -> None:
    store = RedisReceiver(client)
    store.claim("r", stamp(7))
    with pytest.raises(ReceiverError, match="--all-upgraded"):
        store._raise_floor("n/", FLOOR, all_upgraded=False)
    client.config_set("maxmemory-policy", "allkeys-lru")
    try:
        with pytest.raises(UnsafeStore):
            retire(store)
    finally:
        client.config_set("maxmemory-policy", "noeviction")
    assert store._floors() == {}
    with pytest.raises(ReceiverError, match="only 0 of 1 replicas"):
        retire(RedisReceiver(client, replicas=1, replicas_timeout=0.01))
    assert store.mark("r") is not None


@pytest.mark.slow
def test_no_mark_is_retired_if_replica_has_floor_only_in_memory() -> None:
    binary = valkey()  # WAITAOF needs version 7.2
    with (
        LocalRedis(executable=binary, config={"repl-diskless-sync-delay": 0}) as master,
        LocalRedis(executable=binary, config={"appendonly": "no", "replicaof": f"{master.host} {master.port}"}),
        master.client() as client,
    ):
        RedisReceiver(client, durability="asserted").claim("r", stamp(7))
        assert client.wait(1, int(TIMEOUT * 1000)) == 1
        store = RedisReceiver(client, replicas=1, replicas_timeout=0.05)
        with pytest.raises(ReceiverError, match=r"floor is not durable.*appendonly yes"):
            retire(store)
        assert store.mark("r") is not None


def test_marks_can_be_retired_at_maxmemory(client: redis.Redis) -> None:
    store = RedisReceiver(client)
    store.claim("r", stamp(7))
    client.config_set("maxmemory", 1)
    try:
        assert retire(store) == 1
    finally:
        client.config_set("maxmemory", 0)


@pytest.mark.parametrize("rules", [[], ["-fcall"], ["-info"]])
def test_user_who_cannot_read_floors_is_rejected(backend: Backend, store: RedisReceiver, rules: list[str]) -> None:
    with backend.server.client() as client:
        add_user(client, "~zkfence:*", *rules)
        with backend.server.client(**WORKER) as connection:
            worker = RedisReceiver(connection, durability="asserted")
            handle = worker.claim("r", stamp(7))
            assert retire(RedisReceiver(client)) == 1
            client.execute_command("ACL", "SETUSER", "worker", "resetkeys", "~zkfence:{r}:*")
            for attempt in (
                lambda: worker.claim("r", stamp(7)),
                lambda: worker.adopt("r", stamp(7)),
                lambda: worker.apply_stamped("r", b"stale", stamp(7)),
                lambda: handle.write(b"stale"),
                lambda: handle.run_script("redis.call('SET', KEYS[1], 'stale')", [handle.key("k")]),
                handle.read,
            ):
                with pytest.raises(StoreFailed, match=r"add %R~zkfence:\{\}:floors"):
                    attempt()
            assert worker.snapshot("r") is None
            assert client.keys() == [FLOORS.encode()]

            client.execute_command("ACL", "SETUSER", "worker", f"%R~{FLOORS}")
            with pytest.raises(StaleToken):
                worker.claim("r", stamp(7))
            worker.claim("r", stamp(FLOOR)).write(b"current")


def test_outdated_library_is_not_used_if_floors_are_unreadable(server: LocalRedis, client: redis.Redis) -> None:
    retire(RedisReceiver(client))
    client.function_load(EARLIER, replace=True)
    add_user(client, "~zkfence:{r}:*", "-function|load")
    with server.client(**WORKER) as worker, pytest.raises(StoreFailed, match="floors"):
        RedisReceiver(worker).claim("r", stamp(7))


def test_documented_acl_user_is_subject_to_floors_and_cannot_retire_marks(
    server: LocalRedis, client: redis.Redis
) -> None:
    make_worker(client)
    retire(RedisReceiver(client))
    with server.client(**WORKER) as worker:
        with pytest.raises(StaleToken):
            RedisReceiver(worker).claim("r", stamp(7))
        with pytest.raises(ReceiverError, match=r"lacks a permission.*scan"):
            retire(RedisReceiver(worker))


@pytest.mark.parametrize("rules", [[], ["-function"], ["-function|list"]])
def test_outdated_library_is_not_used_once_floors_exist(
    server: LocalRedis, client: redis.Redis, rules: list[str]
) -> None:
    add_user(client, "~*", *rules)
    client.function_load(EARLIER)
    with server.client(**WORKER) as worker:
        store = RedisReceiver(worker)
        store.claim("r", stamp(7))
        assert retire(RedisReceiver(client)) == 1
        client.function_load(EARLIER, replace=True)
        with pytest.raises(StaleToken):
            store.claim("r", stamp(7))
        store.claim("r", stamp(FLOOR))


def test_outdated_library_blocks_retirement(server: LocalRedis, client: redis.Redis) -> None:
    client.function_load(EARLIER)
    add_user(client, "~*", "-function|load")
    with server.client(**WORKER) as worker, pytest.raises(ReceiverError, match="redis deploy"):
        retire(RedisReceiver(worker))
    assert not client.exists(FLOORS)
