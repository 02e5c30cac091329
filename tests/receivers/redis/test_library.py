"""Loading and upgrading the Redis function library, the script fallback, replicas and resets."""

import itertools
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from tests.cli.tools.receiver_command import run
from tests.tools.tiers import slow
from tests.tools.waiting import TIMEOUT, eventually, time_limit
from zkfence_receivers import (
    Mode,
    OutcomeUnknown,
    ReceiverError,
    RedisReceiver,
    StoreFailed,
    Token,
    UnsafeStore,
)
from zkfence_receivers._redis._library import LIBRARY, REVISION
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis

from .tools.documented import WORKER, make_worker
from .tools.wire import valkey

COMPAT = Path(__file__).parents[2] / "compat"
TOKENS = itertools.count(1)


@pytest.fixture
def client(server: LocalRedis) -> Iterator[redis.Redis]:
    with server.client() as client:
        client.flushall()
        client.function_flush()
        client.script_flush()
        client.config_resetstat()
        yield client


def code(client: redis.Redis) -> bytes:
    [library] = client.function_list("zkfence_1", withcode=True)
    fields = library if isinstance(library, dict) else dict(zip(library[::2], library[1::2], strict=True))
    found = fields[b"library_code"]
    assert isinstance(found, bytes)
    return found


def calls(client: redis.Redis, command: str) -> int:
    return int(client.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0))


def round_trips(store: RedisReceiver) -> bool:
    handle = store.claim("works", stamp(next(TOKENS)))
    handle.write(b"data")
    return handle.read() == b"data" and handle.delete()


@pytest.mark.parametrize("protocol", [2, 3])
def test_library_is_loaded_once(server: LocalRedis, client: redis.Redis, protocol: int) -> None:
    for _ in range(3):
        with server.client(protocol=protocol, decode_responses=True) as worker:
            assert RedisReceiver(worker).check() == "verified"
    assert code(client) == LIBRARY
    assert calls(client, "function|load") == 1
    assert round_trips(RedisReceiver(client))
    assert calls(client, "eval") == calls(client, "evalsha") == 0


def test_library_is_upgraded_but_never_downgraded(client: redis.Redis) -> None:
    older, newer = labelled(REVISION - 1), labelled(REVISION + 1)
    client.function_load(older)
    assert round_trips(RedisReceiver(client))
    assert code(client) == LIBRARY
    client.function_load(newer, replace=True)
    assert round_trips(RedisReceiver(client))
    assert code(client) == newer


def test_scripts_replace_a_library_without_floors_if_upgrade_is_denied(server: LocalRedis, client: redis.Redis) -> None:
    [earlier] = json.loads((COMPAT / "0.1.0" / "redis.stored").read_text())["functions"]
    client.function_load(earlier)
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", "-function")
    with server.client(username="worker", password="secret") as worker:
        assert round_trips(RedisReceiver(worker))
    assert code(client) == earlier.encode()
    assert calls(client, "eval") > 0


def labelled(revision):
    return LIBRARY.replace(b"-- revision %d\n" % REVISION, b"-- revision %d\n" % revision)


def check_as_worker(server):
    result = run("check", server.url.replace("//", "//{username}:{password}@".format(**WORKER)))
    assert result.status == 0, result
    return result.stdout + result.stderr


def test_revision_10_is_replaced_if_permitted(client):
    """Its rollback of a pop with the largest count restores nothing."""
    client.function_load(labelled(10).replace(b"math.min(word, MAX_INTEGER)", b"word"))
    assert round_trips(RedisReceiver(client))
    assert code(client) == LIBRARY


@pytest.mark.parametrize("rule", ["+function|list", "-function|list"])
def test_scripts_are_used_if_an_older_library_cannot_be_replaced(server, client, rule):
    client.function_load(labelled(REVISION - 1))
    make_worker(client)
    client.execute_command("ACL", "SETUSER", "worker", rule)
    with server.client(**WORKER) as worker:
        assert round_trips(RedisReceiver(worker))
    assert calls(client, "fcall") == 0
    assert ("outdated" in check_as_worker(server)) == rule.startswith("+")


def test_worker_that_may_not_run_scripts_needs_the_current_library(server, client):
    client.function_load(labelled(REVISION - 1))
    make_worker(client)
    client.execute_command("ACL", "SETUSER", "worker", "-eval", "-evalsha")
    with server.client(**WORKER) as worker:
        store = RedisReceiver(worker)
        with pytest.raises(StoreFailed, match=r"lacks a permission.*receiver redis deploy"):
            round_trips(store)
        assert run("redis", "deploy", server.url).status == 0
        assert round_trips(store)


def test_claims_work_if_maxmemory_prevents_the_upgrade(client):
    RedisReceiver(client).claim("r", stamp(7)).write(b"data")
    client.function_load(labelled(10), replace=True)
    client.config_set("maxmemory", 1)
    try:
        handle = RedisReceiver(client).claim("r", stamp(8))
        assert handle.read() == b"data"
        assert handle.delete()
    finally:
        client.config_set("maxmemory", 0)


def test_library_of_another_protocol_version_is_kept(client: redis.Redis) -> None:
    other = LIBRARY.replace(b"zkfence_1", b"zkfence_2")
    client.function_load(other)
    assert round_trips(RedisReceiver(client))
    assert len(client.function_list()) == 2


def test_foreign_library_with_same_name_is_not_replaced(client: redis.Redis) -> None:
    foreign = "redis.register_function('zkfence_1_claim', function() return 'admitted' end)"
    client.function_load(f"#!lua name=zkfence_1\n{foreign}")
    before = code(client)
    for durability in ("verify", "asserted"):
        with pytest.raises(StoreFailed, match="not zkfence's"):
            RedisReceiver(client, durability=durability).claim("r", stamp(7))  # type: ignore[arg-type]
    assert code(client) == before


def test_flushed_library_is_reloaded(client: redis.Redis) -> None:
    store = RedisReceiver(client)
    handle = store.claim("r", stamp(7))
    client.function_flush()
    handle.write(b"data")
    assert handle.read() == b"data"
    assert code(client) == LIBRARY


def test_falls_back_to_scripts_without_function_support() -> None:
    nothing = {"rename-command": 'FCALL ""'}
    with LocalRedis(config={**nothing}) as server, server.client() as client:
        assert round_trips(RedisReceiver(client))
        assert calls(client, "evalsha") > 0
        client.script_flush()
        assert round_trips(RedisReceiver(client))


@pytest.mark.parametrize("forbidden", [["-fcall"], ["-function"], ["-function", "-config", "-info"]])
def test_falls_back_to_scripts_without_function_permission(
    server: LocalRedis, client: redis.Redis, forbidden: list[str]
) -> None:
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", *forbidden)
    with server.client(username="worker", password="secret") as worker:
        assert round_trips(RedisReceiver(worker, durability="asserted"))
    assert calls(client, "eval") > 0


def test_scripts_handle_maxmemory_like_functions(server: LocalRedis, client: redis.Redis) -> None:
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", "-fcall")
    with server.client(username="worker", password="secret") as worker:
        store = RedisReceiver(worker)
        store.claim("r", stamp(7)).write(b"old")
        client.config_set("maxmemory", 1)
        try:
            handle = store.claim("r", stamp(8, holder="guid-b"))
            store.claim("fresh", stamp(7))
            assert handle.read() == b"old"
            mark = store.mark("r")
            with pytest.raises(StoreFailed, match="maxmemory"):
                handle.write(b"new")
            assert store.mark("r") == mark
            assert handle.read() == b"old"
            assert handle.delete() is True
        finally:
            client.config_set("maxmemory", 0)
        handle.write(b"new")
        assert handle.read() == b"new"


@pytest.mark.slow
def test_library_works_on_valkey() -> None:
    with LocalRedis(executable=valkey()) as server, server.client() as client:
        store = RedisReceiver(client)
        assert store.check() == "verified"
        assert round_trips(store)
        assert calls(client, "fcall") > 0


@pytest.mark.slow
def test_replicas_confirm_writes_without_waiting_for_their_periodic_report() -> None:
    """A replica reports its progress unasked once a second, so 40 writes that each waited for that would take 40."""
    with (
        LocalRedis(executable=valkey(), config={"repl-diskless-sync-delay": 0}) as master,
        LocalRedis(executable=valkey()) as other,
        master.client() as client,
        other.client() as replica,
    ):
        replica.replicaof(master.host, master.port)
        handle = RedisReceiver(client, replicas=1, replicas_timeout=TIMEOUT).claim("r", stamp(7))
        with time_limit(20):
            for _ in range(40):
                handle.write(b"data")


@pytest.mark.parametrize("executable", ["redis", *slow("valkey")])
def test_replica_timeout_raises_outcome_unknown(executable: str) -> None:
    binary = valkey() if executable == "valkey" else None
    wait = "waitaof" if binary else "wait"
    with (
        LocalRedis(executable=binary, config={"repl-diskless-sync-delay": 0}) as master,
        LocalRedis(executable=binary) as other,
        master.client() as client,
        master.client(**WORKER) as worker,
        master.client() as elsewhere,
        other.client() as replica,
    ):
        replica.execute_command("REPLICAOF", master.host, master.port)
        client.execute_command("SET", "there", "1")
        assert client.execute_command("WAIT", 1, 10_000) == 1
        RedisReceiver(client, replicas=1).check()
        make_worker(client)
        store = RedisReceiver(worker, replicas=1, replicas_timeout=10)
        handle = store.claim("r", stamp(7))
        handle.write(b"one")
        assert replica.get("zkfence:{r}:data") == b"one"
        before = calls(client, wait)
        assert before > 0
        assert handle.read() == b"one"
        assert calls(client, wait) == before
        short_timeout, again = (RedisReceiver(each, replicas=1, replicas_timeout=0.05) for each in (client, elsewhere))
        other.pause()
        try:
            with pytest.raises(OutcomeUnknown, match=r"only 0 of 1 replicas.*running and connected") as caught:
                short_timeout.apply_stamped("r", b"two", stamp(7, op=3))
            # A retry on another connection must also wait, because the write is still not replicated.
            with pytest.raises(OutcomeUnknown, match="only 0 of 1 replicas"):
                again.apply_stamped("r", b"two", caught.value.stamp)
            for each in (short_timeout, again):
                with pytest.raises(OutcomeUnknown, match="claim again"):
                    each.claim("r", stamp(8, None, holder="guid-b", mode=Mode.READ))
        finally:
            other.resume()
        assert store.apply_stamped("r", b"three", stamp(8, op=2, holder="guid-b")).duplicate is False
        assert replica.get("zkfence:{r}:data") == b"three"


@pytest.mark.slow
def test_waits_for_replicas_without_append_only_file() -> None:
    """Managed Redis services often run with this configuration."""
    binary, without = valkey(), {"appendonly": "no", "repl-diskless-sync-delay": 0}
    with (
        LocalRedis(executable=binary, config=without) as master,
        LocalRedis(executable=binary, config={**without, "replicaof": f"{master.host} {master.port}"}) as replica,
        master.client() as client,
        replica.client() as at_replica,
    ):
        store = RedisReceiver(client, durability="asserted", replicas=1, replicas_timeout=10)
        store.claim("r", stamp(7)).write(b"data")
        assert at_replica.get("zkfence:{r}:data") == b"data"
        client.config_set("appendonly", "yes")
        eventually(lambda: client.info("persistence")["aof_rewrite_in_progress"] == 0, "its file is made")
        client.connection_pool.disconnect()
        store = RedisReceiver(client, replicas=1, replicas_timeout=0.05)
        with pytest.raises(OutcomeUnknown, match="appendonly yes"):
            store.claim("r", stamp(8))


def test_invalid_replica_options_are_rejected() -> None:
    with redis.Redis(port=1) as nowhere:
        for wrong in ({"replicas": -1}, {"replicas": True}, {"replicas": 1.0}, {"replicas": 1, "replicas_timeout": 0}):
            with pytest.raises(ValueError, match="replicas"):
                RedisReceiver(nowhere, **wrong)  # type: ignore[arg-type]


def test_reset_and_log_record_are_atomic(client: redis.Redis) -> None:
    store = RedisReceiver(client)
    store.claim("r", stamp(2**63 - 1)).write(b"forged")
    before = store.mark("r")
    assert before is not None
    after = store.reset_mark("r", expect=before.token, to=Token(9), reason="forged by hand")
    assert store.mark("r") == after
    [record] = client.lrange("zkfence:{r}:resets", 0, -1)
    assert b"forged by hand" in record
    handle = store.claim("r", stamp(10, holder="guid-b"))
    assert handle.read() == b"forged"
    client.delete("zkfence:{r}:resets")
    client.set("zkfence:{r}:resets", "not a list")
    mark = store.mark("r")
    with pytest.raises(ReceiverError):
        store.reset_mark("r", expect=Token(10), to=Token(9), reason="no record, no reset")
    assert store.mark("r") == mark


def test_reset_fails_if_mark_changed_concurrently(client: redis.Redis) -> None:
    class RacingReceiver(RedisReceiver):
        def mark(self, resource: str):
            found = super().mark(resource)
            RedisReceiver(client).claim(resource, stamp(11, holder="guid-c"))
            return found

    RedisReceiver(client).claim("r", stamp(10))
    with pytest.raises(ReceiverError, match="just changed"):
        RacingReceiver(client).reset_mark("r", expect=Token(10), to=Token(9), reason="too late")
    mark = RedisReceiver(client).mark("r")
    assert mark is not None
    assert mark.token == 11
    assert client.exists("zkfence:{r}:resets") == 0


@pytest.mark.parametrize("rules", [["+@all"], ["+@all", "-fcall", "-function"]], ids=["function", "script"])
def test_read_from_replica_is_rejected(
    server: LocalRedis, client: redis.Redis, rules: list[str], closed_address: str
) -> None:
    """A replica can lag behind the master, so it could return stale data."""
    client.execute_command("ACL", "SETUSER", "worker", "reset", "on", "nopass", "~*", *rules)
    with server.client(username="worker", password="-") as worker:
        handle = RedisReceiver(worker, durability="asserted").claim("r", stamp(7))
        client.execute_command("REPLICAOF", *closed_address.split(":"))
        try:
            with pytest.raises(UnsafeStore, match="connect to the master"):
                handle.read()
        finally:
            client.execute_command("REPLICAOF", "NO", "ONE")
