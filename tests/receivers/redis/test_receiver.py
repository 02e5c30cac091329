"""RedisReceiver: key names, client options, mark persistence and foreign data."""

import os
import tracemalloc
from collections.abc import Iterator
from typing import Any

import pytest
import redis
import redis.asyncio
from redis.crc import key_slot

from zkfence_receivers import (
    InvalidName,
    MarkCorrupt,
    RedisReceiver,
    StoreFailed,
    Unfenced,
)
from zkfence_receivers._redis._wire import read_result
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.words import decode_component


@pytest.fixture(scope="module")
def client(zkfence_redis: LocalRedis) -> Iterator[redis.Redis]:
    with zkfence_redis.client() as client:
        yield client


@pytest.fixture
def prefix() -> str:
    return f"test-{os.urandom(6).hex()}"


@pytest.fixture
def store(client: redis.Redis, prefix: str) -> RedisReceiver:
    return RedisReceiver(client, prefix=prefix)


NAMES = [
    "report-7",
    "{",
    "}",
    "{}",
    "}{",
    "{a}b{c}",
    "a/b",
    "a//b",
    "..",
    ".",
    "a b\n\0\r*?[",
    "é",
    "e\u0301",
    "\U0001f512",
    "%7B",
    ":mark",
    "x" * 255,
]


@pytest.mark.parametrize("resource", NAMES)
def test_mark_and_data_keys_share_slot(client: redis.Redis, store: RedisReceiver, prefix: str, resource: str) -> None:
    handle = store.claim(resource, stamp(7))
    handle.write(b"data")
    assert handle.read() == b"data"
    keys = sorted(client.keys(f"{prefix}:*"))
    assert len({key_slot(key) for key in keys}) == 1
    data, mark = keys
    tag = data.decode().removeprefix(f"{prefix}:{{").removesuffix("}:data")
    assert mark.decode() == f"{prefix}:{{{tag}}}:mark"
    assert decode_component(tag) == resource


def test_names_map_to_distinct_resources(store: RedisReceiver) -> None:
    for number, resource in enumerate(NAMES, start=1):
        store.claim(resource, stamp(number)).write(resource.encode())
    for number, resource in enumerate(NAMES, start=1):
        mark = store.mark(resource)
        assert mark is not None
        assert mark.token == number


@pytest.mark.parametrize("resource", ["", "x" * 256, "x" * 10_000, b"bytes", None, 7, "\ud800"])
def test_invalid_name_is_rejected_before_sending(resource: Any) -> None:
    with redis.Redis(port=1) as nowhere:
        store = RedisReceiver(nowhere)
        for call in (store.mark, lambda name: store.claim(name, stamp(7)), lambda name: store.adopt(name, stamp(7))):
            with pytest.raises(InvalidName):
                call(resource)
        with pytest.raises(InvalidName):
            store.apply_stamped(resource, b"", stamp(7))


@pytest.mark.parametrize("bad", ["", "{", "a}", "a{b}", "é", "a\n", b"bytes", None])
def test_invalid_prefix_is_rejected(client: redis.Redis, bad: Any) -> None:
    with pytest.raises(InvalidName):
        RedisReceiver(client, prefix=bad)


def test_prefixes_isolate_receivers(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    store.claim("r", stamp(7)).write(b"here")
    other = RedisReceiver(client, prefix=f"{prefix}-b")
    assert other.mark("r") is None
    assert other.claim("r", stamp(3)).read() is None


@pytest.mark.parametrize("decode_responses", [False, True])
@pytest.mark.parametrize("protocol", [2, 3])
def test_works_with_any_protocol_and_decoding(
    zkfence_redis: LocalRedis, prefix: str, protocol: int, decode_responses: bool
) -> None:
    payloads = [b"", b"text", bytes(range(256)), "é\U0001f512".encode("utf-16"), b"*3\r\n$3\r\n"]
    with zkfence_redis.client(protocol=protocol, decode_responses=decode_responses, encoding="latin-1") as client:
        store = RedisReceiver(client, prefix=prefix)
        assert store.check() == "verified"
        handle = store.claim("réport\n", stamp(2**53 + 1, holder="gu\U0001f512id"))
        for payload in payloads:
            handle.write(payload)
            assert handle.read() == payload
        mark = store.mark("réport\n")
        assert mark is not None
        assert (mark.token, mark.written, mark.holder) == (2**53 + 1, 2**53 + 1, "gu\U0001f512id")
        assert handle.delete() is True
        assert handle.delete() is False
        assert handle.read() is None


def test_10_mb_payload_round_trip(store: RedisReceiver) -> None:
    handle = store.claim("large", stamp(7))
    payload = os.urandom(10_000_000)
    handle.write(payload)
    assert handle.read() == payload


def test_read_response_is_not_copied() -> None:
    data = bytes(1_000_000)
    tracemalloc.start()
    try:
        assert read_result("r", [b"admitted", data]).rest == [data]
        assert tracemalloc.get_traced_memory()[1] < len(data)
    finally:
        tracemalloc.stop()


def test_oversized_value_is_rejected_before_sending(store: RedisReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkfence_receivers._redis._protocol.MAX_VALUE", 1000)
    handle = store.claim("large", stamp(7))
    handle.write(b"x" * 1000)
    with pytest.raises(StoreFailed, match="1,001"):
        handle.write(b"y" * 1001)
    assert handle.read() == b"x" * 1000


def test_write_accepts_bytes_like_and_rejects_str(store: RedisReceiver) -> None:
    handle = store.claim("r", stamp(7))
    handle.write(bytearray(b"abc"))
    handle.write(memoryview(b"abcd")[1:3])
    assert handle.read() == b"bc"
    with pytest.raises(TypeError, match="encode"):
        handle.write("text")  # type: ignore[arg-type]
    assert handle.read() == b"bc"


@pytest.mark.parametrize("client", [redis.asyncio.Redis(), "redis://localhost", None])
def test_requires_sync_client(client: Any) -> None:
    with pytest.raises(TypeError, match=r"redis\.Redis.*\(redis\.from_url"):
        RedisReceiver(client)


def test_invalid_durability_is_rejected(client: redis.Redis) -> None:
    with pytest.raises(ValueError, match="asserted"):
        RedisReceiver(client, durability="yes")  # type: ignore[arg-type]


def test_keys_never_expire(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    mark, data = f"{prefix}:{{r}}:mark", f"{prefix}:{{r}}:data"
    handle = store.claim("r", stamp(7))
    assert client.ttl(mark) == -1
    handle.write(b"one")
    client.expire(data, 3600)  # the next write must clear this externally set TTL
    handle.write(b"two")
    assert (client.ttl(mark), client.ttl(data)) == (-1, -1)
    handle.delete()
    store.claim("r", stamp(8, holder="guid-b")).read()
    assert client.ttl(mark) == -1


def test_mark_survives_delete_and_script_flush(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    handle = store.claim("r", stamp(7))
    handle.write(b"one")
    handle.delete()
    assert client.keys(f"{prefix}:*") == [f"{prefix}:{{r}}:mark".encode()]
    client.script_flush()
    handle.write(b"two")
    assert handle.read() == b"two"


def test_evicted_mark_leaves_data_unfenced(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    handle = store.claim("r", stamp(7))
    handle.write(b"one")
    client.delete(f"{prefix}:{{r}}:mark")
    for attempt in (handle.read, lambda: handle.write(b"two"), handle.delete, lambda: store.claim("r", stamp(8))):
        with pytest.raises(Unfenced):
            attempt()
    assert client.get(f"{prefix}:{{r}}:data") == b"one"
    assert client.exists(f"{prefix}:{{r}}:mark") == 0


@pytest.mark.parametrize(
    "kind", ["no mark", "list", "hash without a mark", "field missing", "newer format", "token that is none"]
)
def test_corrupt_mark_rejects_all_requests(client: redis.Redis, store: RedisReceiver, prefix: str, kind: str) -> None:
    handle = store.claim("r", stamp(7))
    key = f"{prefix}:{{r}}:mark"
    text = client.get(key)
    client.delete(key)
    match kind:
        case "no mark":
            client.set(key, "7")
        case "list":
            client.rpush(key, text)
        case "hash without a mark":
            client.hset(key, "a", "b")
        case "field missing":
            client.set(key, text.rpartition(b" ")[0])
        case "newer format":
            client.set(key, b"3" + text[1:])
        case "token that is none":
            client.set(key, text.replace(b" 7 ", b" 007 "))
    before = client.dump(key)
    for attempt in (
        handle.read,
        lambda: handle.write(b""),
        handle.delete,
        lambda: store.claim("r", stamp(8)),
        lambda: store.adopt("r", stamp(8)),
        lambda: store.apply_stamped("r", b"", stamp(2**63 - 1)),
        lambda: store.mark("r"),
    ):
        with pytest.raises(MarkCorrupt) as caught:
            attempt()
        assert caught.value.resource == "r"
    assert client.dump(key) == before
    assert client.exists(f"{prefix}:{{r}}:data") == 0


def test_non_utf8_lock_name_raises_mark_corrupt(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    handle = store.claim("r", stamp(7))
    key = f"{prefix}:{{r}}:mark"
    client.set(key, client.get(key).replace(b"/reports", b"/report\xff"))
    store.claim("other", stamp(7))
    for attempt in (handle.read, lambda: store.mark("r")):
        with pytest.raises(MarkCorrupt):
            attempt()


def test_data_of_wrong_type_is_never_overwritten(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    handle = store.claim("r", stamp(7))
    key = f"{prefix}:{{r}}:data"
    client.rpush(key, "somebody's")
    before = store.mark("r")
    for attempt in (handle.read, lambda: handle.write(b"ours"), handle.delete, lambda: store.adopt("r", stamp(9))):
        with pytest.raises(StoreFailed, match="list"):
            attempt()
    assert client.lrange(key, 0, -1) == [b"somebody's"]
    assert store.mark("r") == before


def test_claim_succeeds_with_data_of_wrong_type(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    store.claim("r", stamp(7))
    client.rpush(f"{prefix}:{{r}}:data", "somebody's")
    store.claim("r", stamp(8, holder="guid-b"))
    mark = store.mark("r")
    assert mark is not None
    assert mark.token == 8


def test_read_does_not_grow_append_only_file(client: redis.Redis, store: RedisReceiver) -> None:
    handle = store.claim("r", stamp(7))
    before = client.info("persistence")["aof_current_size"]
    handle.read()
    assert client.info("persistence")["aof_current_size"] == before
    handle.write(b"")
    assert client.info("persistence")["aof_current_size"] > before


def test_size_works_for_unfenced_data(client: redis.Redis, store: RedisReceiver, prefix: str) -> None:
    key = f"{prefix}:{{r}}:data"
    for data in (b"", b"from before"):
        client.set(key, data)
        assert store.size("r") == len(data)
    client.delete(key)
    client.lpush(key, "none of ours")
    with pytest.raises(StoreFailed, match="holds a list"):
        store.size("r")
