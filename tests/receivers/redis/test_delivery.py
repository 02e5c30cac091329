"""RedisReceiver's handling of lost responses and server errors."""

import contextlib
import os
import pickle
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Literal

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.tools.lossy_proxy import Proxy
from tests.tools.waiting import eventually
from zkfence_receivers import (
    OutcomeUnknown,
    RedisReceiver,
    Refused,
    StaleToken,
    StoreFailed,
    UnsafeStore,
    ZkfenceError,
)
from zkfence_receivers._redis._errors import translate
from zkfence_receivers._redis._library import LIBRARY
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis

from .tools.documented import WORKER, make_worker
from .tools.hanging import LONG_TIMEOUT, hanging

CLAIM_CALL = "zkfence_1_claim_with_floors\r\n"


@pytest.fixture(autouse=True)
def direct(server: LocalRedis) -> Iterator[redis.Redis]:
    with server.client() as client:
        client.flushall()
        client.config_resetstat()
        yield client


@pytest.fixture
def proxy(server: LocalRedis) -> Iterator[Proxy]:
    with Proxy(server.port) as proxy:
        yield proxy


@contextlib.contextmanager
def proxied_receiver(proxy: Proxy, retries: int) -> Iterator[RedisReceiver]:
    with redis.Redis(port=proxy.port, retry=Retry(NoBackoff(), retries), socket_timeout=10) as client:
        yield RedisReceiver(client)


def calls(client: redis.Redis, command: str) -> int:
    return int(client.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0))


def test_lost_response_raises_outcome_unknown_and_retry_is_safe(proxy: Proxy, direct: redis.Redis) -> None:
    with proxied_receiver(proxy, retries=0) as store:
        handle = store.claim("r", stamp(7))
        proxy.lose_reply("FCALL\r\n")
        with pytest.raises(OutcomeUnknown) as caught:
            handle.write(b"data")
        assert direct.get("zkfence:{r}:data") == b"data"
        assert caught.value.stamp == stamp(7, op=2)
        mark = store.mark("r")
        assert store.apply_stamped("r", b"data", caught.value.stamp).duplicate
        assert store.mark("r") == mark
        assert calls(direct, "mset") == 1
        handle.write(b"next")
        assert handle.read() == b"next"


def test_claim_can_be_retried_after_lost_response(proxy: Proxy, direct: redis.Redis) -> None:
    with proxied_receiver(proxy, retries=0) as store:
        proxy.lose_reply(CLAIM_CALL)
        with pytest.raises(OutcomeUnknown):
            store.claim("r", stamp(7))
        store.claim("r", stamp(7)).write(b"data")
        assert direct.get("zkfence:{r}:data") == b"data"


def test_redis_py_retry_is_applied_once(proxy: Proxy, direct: redis.Redis) -> None:
    with proxied_receiver(proxy, retries=1) as store:
        handle = store.claim("r", stamp(7))
        handle.write(b"one")
        before = calls(direct, "fcall")
        proxy.lose_reply("FCALL\r\n")
        handle.write(b"two")
        assert (proxy.lost, calls(direct, "fcall") - before, calls(direct, "mset")) == (1, 2, 2)
        proxy.lose_reply("zkfence_1_delete_with_floors\r\n")
        assert handle.delete() is True  # the retry returns the result of the first attempt
        assert proxy.lost == 2
        assert calls(direct, "del") == 1


def test_rejected_retry_raises_outcome_unknown(proxy: Proxy, direct: redis.Redis) -> None:
    newer = RedisReceiver(direct)
    with proxied_receiver(proxy, retries=1) as store:
        handle = store.claim("r", stamp(7))
        seen: list[bytes | None] = []
        proxy.lose_reply("FCALL\r\n", then=lambda: seen.append(newer.claim("r", stamp(8, holder="guid-b")).read()))
        with pytest.raises(OutcomeUnknown, match="sent twice") as caught:
            handle.write(b"data")
        assert seen == [b"data"]  # the first attempt was applied, so StaleToken would be wrong
        assert isinstance(caught.value.__cause__, StaleToken)
        with pytest.raises(StaleToken):
            handle.write(b"more")


def test_rejected_claim_retry_raises_stale_token(proxy: Proxy, direct: redis.Redis) -> None:
    with proxied_receiver(proxy, retries=1) as store:
        proxy.lose_reply(CLAIM_CALL, then=lambda: RedisReceiver(direct).claim("r", stamp(8, holder="guid-b")))
        with pytest.raises(StaleToken):
            store.claim("r", stamp(7))


def test_unnumbered_change_is_never_retried(proxy: Proxy, direct: redis.Redis) -> None:
    with proxied_receiver(proxy, retries=3) as store:
        handle = store.claim("r", stamp(7, None))
        handle.write(b"zero")
        before = calls(direct, "fcall")
        for attempt in (lambda: handle.write(b"data"), handle.delete):
            proxy.lose_reply("FCALL\r\n")
            with pytest.raises(OutcomeUnknown):
                attempt()
        assert calls(direct, "fcall") - before == 2


def test_lost_read_response_raises_store_failed(proxy: Proxy) -> None:
    with proxied_receiver(proxy, retries=0) as store:
        handle = store.claim("r", stamp(7))
        handle.write(b"data")
        proxy.lose_reply("FCALL\r\n")
        with pytest.raises(StoreFailed, match="did not respond"):
            handle.read()
        proxy.lose_reply("GET")
        with pytest.raises(StoreFailed, match="did not respond"):
            store.mark("r")
        assert handle.read() == b"data"


def test_read_follows_client_retry_policy(proxy: Proxy) -> None:
    with proxied_receiver(proxy, retries=1) as store:
        handle = store.claim("r", stamp(7))
        handle.write(b"data")
        proxy.lose_reply("FCALL\r\n")
        assert handle.read() == b"data"
        assert proxy.lost == 1


def test_timeout_raises_outcome_unknown_only_for_writes(server: LocalRedis, direct: redis.Redis) -> None:
    with server.client(**LONG_TIMEOUT, retry=Retry(NoBackoff(), 0)) as client:
        store = RedisReceiver(client)
        handle = store.claim("r", stamp(7))
        with hanging(server, client):
            with pytest.raises(OutcomeUnknown) as caught:
                handle.write(b"data")
            with pytest.raises(StoreFailed):
                handle.read()
        assert store.apply_stamped("r", b"data", caught.value.stamp)
        assert direct.get("zkfence:{r}:data") == b"data"
        assert calls(direct, "mset") == 1


def test_timeout_retries_are_limited_by_client_policy(server: LocalRedis) -> None:
    pauses: list[int] = []

    class Counted(NoBackoff):
        def compute(self, failures: int) -> float:
            pauses.append(failures)
            return 0

    with server.client(**LONG_TIMEOUT, retry=Retry(Counted(), 5)) as client:
        handle = RedisReceiver(client).claim("r", stamp(7))
        pauses.clear()
        with hanging(server, client), pytest.raises(OutcomeUnknown):
            handle.write(b"data")
    assert len(pauses) <= 5 + 1  # one backoff for the lost request, the rest for reconnecting


def test_timeout_before_request_is_sent_raises_store_failed(server: LocalRedis, direct: redis.Redis) -> None:
    with server.client(**LONG_TIMEOUT, retry=Retry(NoBackoff(), 0)) as client:
        client.ping()
        with hanging(server, client), pytest.raises(StoreFailed, match="nothing was sent"):
            RedisReceiver(client).apply_stamped("r", b"data", stamp(7))
        assert direct.dbsize() == 0


def test_failed_health_check_raises_store_failed(server: LocalRedis, direct: redis.Redis) -> None:
    with server.client(**LONG_TIMEOUT, health_check_interval=1, retry=Retry(NoBackoff(), 0)) as client:
        store = RedisReceiver(client)
        handle = store.claim("r", stamp(7))
        connection = client.connection_pool.get_connection()
        connection.next_health_check = -1
        client.connection_pool.release(connection)
        with hanging(server, client), pytest.raises(StoreFailed, match="nothing was sent"):
            handle.write(b"data")
        assert direct.exists("zkfence:{r}:data") == 0


def test_unreachable_server_raises_store_failed(closed_address: str) -> None:
    with redis.Redis.from_url(f"redis://{closed_address}", retry=Retry(NoBackoff(), 0)) as client:
        store = RedisReceiver(client, durability="asserted")
        for attempt in (
            lambda: store.claim("r", stamp(7)),
            lambda: store.apply_stamped("r", b"", stamp(7)),
            lambda: store.mark("r"),
        ):
            with pytest.raises(StoreFailed, match="nothing was sent"):
                attempt()


@pytest.mark.slow
@pytest.mark.usefixtures("without_gc")
def test_interrupted_request_leaves_no_unread_response(server: LocalRedis, direct: redis.Redis) -> None:
    class Interrupt(BaseException):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupt

    direct.set("zkfence-other", "x")
    with server.client(max_connections=1) as client:
        store = RedisReceiver(client)
        handle = store.claim("r", stamp(7))
        handle.write(b"data")
        timer = threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGUSR1))
        connection = client.connection_pool.get_connection()
        read = connection.read_response

        def read_until_interrupted(**options: bool) -> object:
            connection.read_response = read
            timer.start()  # the signal must not arrive before the request is sent
            return read(**options)

        connection.read_response = read_until_interrupted
        client.connection_pool.release(connection)
        previous = signal.signal(signal.SIGUSR1, interrupt)
        server.pause()
        try:
            with pytest.raises(Interrupt):
                handle.read()
        finally:
            server.resume()
            signal.signal(signal.SIGUSR1, previous)
            timer.join()
        assert client.ping() is True
        assert handle.delete() is True


Attempt = Callable[[RedisReceiver], object]

CHANGES: list[Attempt] = [
    lambda store: store.apply_stamped("r", b"data", stamp(7, op=9)),
    lambda store: store.apply_stamped("r", None, stamp(7, op=9)),
]
CLAIM: Attempt = lambda store: store.claim("r", stamp(7, op=9))  # noqa: E731


def assert_all_fail(store: RedisReceiver, attempts: list[Attempt], error: type[ZkfenceError], match: str) -> None:
    for attempt in attempts:
        with pytest.raises(error, match=match) as caught:
            attempt(store)
        assert not isinstance(caught.value, Refused | redis.RedisError | OSError)


def test_maxmemory_rejects_writes_but_allows_claims(server: LocalRedis, direct: redis.Redis) -> None:
    store = RedisReceiver(direct)
    store.claim("r", stamp(7)).write(b"old")
    mark = store.mark("r")
    direct.config_set("maxmemory", 1)
    try:
        assert_all_fail(store, CHANGES[:1], StoreFailed, "maxmemory")
        assert store.mark("r") == mark
        handle = store.claim("r", stamp(8, holder="guid-b"))
        store.claim("fresh", stamp(7))
        assert handle.read() == b"old"
        assert_all_fail(store, [lambda _: handle.write(b"new")], StoreFailed, "maxmemory")
        assert_all_fail(store, [lambda _: store.apply_stamped("r", b"late", stamp(7, op=3))], StoreFailed, "maxmemory")
        assert handle.delete() is True  # deletes are allowed because they free memory
    finally:
        direct.config_set("maxmemory", 0)
    handle.write(b"new")
    assert handle.read() == b"new"


def test_oversized_value_changes_nothing(server: LocalRedis, direct: redis.Redis) -> None:
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", "-config")
    limit = direct.config_get("proto-max-bulk-len")["proto-max-bulk-len"]
    direct.config_set("proto-max-bulk-len", 2**20)
    try:
        handle = RedisReceiver(direct).claim("r", stamp(7))
        handle.write(bytes(2**20))
        for size in (2**20 + 1, 5_000_000):
            with pytest.raises(StoreFailed, match="1,048,576"):
                handle.write(bytes(size))
        with server.client(username="worker", password="secret") as client:  # this user cannot read the limit
            store = RedisReceiver(client, durability="asserted", replicas=1)
            # The server closes the connection during the upload, so its error response may be lost.
            with pytest.raises((StoreFailed, OutcomeUnknown)):
                store.apply_stamped("r", bytes(2**20 + 1), stamp(7, op=9))
        assert handle.read() == bytes(2**20)
    finally:
        direct.config_set("proto-max-bulk-len", limit)


def test_invalid_bulk_length_error_names_setting() -> None:
    translated = translate("r", redis.ResponseError("Protocol error: invalid bulk length"), in_doubt=False)
    assert isinstance(translated, StoreFailed)
    assert "raise proto-max-bulk-len" in str(translated)


def test_missing_or_wrong_password_raises_store_failed() -> None:
    with LocalRedis(config={"requirepass": "secret"}) as server:
        for password, match in ((None, "password"), ("wrong", "password")):
            with server.client(password=password, retry=Retry(NoBackoff(), 0)) as client:
                assert_all_fail(RedisReceiver(client, durability="asserted"), [*CHANGES, CLAIM], StoreFailed, match)
                assert_all_fail(RedisReceiver(client), [*CHANGES, CLAIM], StoreFailed, match)
        with server.client() as client:
            RedisReceiver(client).claim("r", stamp(7)).write(b"data")


def test_user_without_scripting_permission_is_rejected(server: LocalRedis, direct: redis.Redis) -> None:
    direct.execute_command(
        "ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", "-eval", "-evalsha", "-fcall"
    )
    with server.client(username="worker", password="secret") as client:
        assert_all_fail(RedisReceiver(client), [*CHANGES, CLAIM], StoreFailed, "lacks a permission")
    assert direct.dbsize() == 0


@pytest.mark.parametrize("left", [("PING",), ("HELLO", 3), ("GET", "nothing")])
def test_unread_response_on_pooled_connection_is_discarded(server: LocalRedis, left: tuple[str | int, ...]) -> None:
    """A signal handler that raises can leave a response unread. redis-py does not check for that under RESP3."""
    with server.client(protocol=3, retry=Retry(NoBackoff(), 1)) as client:
        handle = RedisReceiver(client).claim("r", stamp(7))
        pool = client.connection_pool
        changes: list[Callable[[], object]] = [lambda: handle.write(b"new"), handle.read, handle.delete, handle.read]
        results = []
        for change in changes:
            connection = pool.get_connection()
            connection.send_command(*left)
            pool.release(connection)
            results.append(change())
        assert results == [None, b"new", True, None]


def test_documented_acl_user_works_with_client_options(server: LocalRedis, direct: redis.Redis) -> None:
    make_worker(direct)
    with server.client(**WORKER, db=1, client_name="worker", health_check_interval=1) as client:
        store = RedisReceiver(client)
        handle = store.claim("r", stamp(7))
        handle.write(b"data")
        assert handle.read() == b"data"
        assert handle.delete() is True
        assert store.check() == "verified"


COMMANDS = ["get", "set", "mset", "del", "exists", "strlen", "type", "persist", "hmget", "hgetall"]


@pytest.mark.parametrize("call", [["fcall", "function|list"], ["evalsha", "eval"]])
@pytest.mark.parametrize("probing", [["info", "config|get", "acl|dryrun"], []], ids=["verified", "asserted"])
def test_minimal_acl_permissions_are_sufficient(
    server: LocalRedis, direct: redis.Redis, call: list[str], probing: list[str]
) -> None:
    direct.function_load(LIBRARY, replace=True)
    words = [f"+{command}" for command in [*COMMANDS, *call, *probing]]
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~zkfence:*", *words)
    durability: Literal["verify", "asserted"] = "verify" if probing else "asserted"
    with server.client(username="worker", password="secret") as client:
        store = RedisReceiver(client, durability=durability)
        handle = store.claim("r", stamp(7))
        handle.write(b"data")
        assert handle.read() == b"data"
        assert handle.delete() is True
        assert store.mark("r") is not None
        assert store.durability == ("verified" if probing else "asserted")
        other = RedisReceiver(client, prefix="other", durability=durability)
        assert_all_fail(other, [*CHANGES, CLAIM], StoreFailed, "permission")
    assert direct.keys("other*") == []
    used = call[0]
    assert calls(direct, used) > 0
    assert calls(direct, "evalsha" if used == "fcall" else "fcall") == 0


def test_minimal_acl_permissions_for_pipelines(server: LocalRedis, direct: redis.Redis) -> None:
    checking = ["info", "config|get", "acl|dryrun"]
    undoing = ["dump", "restore", "memory|usage", "pexpiretime"]
    words = [f"+{command}" for command in [*COMMANDS, "fcall", "function|list", *checking, *undoing, "hincrby"]]
    direct.function_load(LIBRARY, replace=True)
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~zkfence:*", *words)
    with server.client(username="worker", password="secret") as client:
        handle = RedisReceiver(client).claim("r", stamp(7))

        def count(text: str, by: int) -> None:
            with handle.pipeline() as pipe:
                pipe.set(handle.key("text"), text, ex=1000)
                pipe.hincrby(handle.key("stats"), "writes", by)

        with pytest.raises(StoreFailed, match="permission to run HGET"):
            count("none", 1)
        direct.execute_command("ACL", "SETUSER", "worker", "+hget")
        count("first", 2**63 - 1)
        with pytest.raises(StoreFailed, match="overflow"):
            count("second", 1)
        assert client.get(handle.key("text")) == b"first"


def test_fcall_permission_alone_is_insufficient(server: LocalRedis, direct: redis.Redis) -> None:
    """Workers also need the underlying commands, so an ACL cannot stop them from bypassing the fence."""
    RedisReceiver(direct).check()
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~zkfence:*", "+fcall")
    with server.client(username="worker", password="secret") as client:
        assert_all_fail(RedisReceiver(client, durability="asserted"), [*CHANGES, CLAIM], StoreFailed, "permission")


def test_failed_change_is_not_recorded_in_mark(server: LocalRedis, direct: redis.Redis) -> None:
    store = RedisReceiver(direct)
    store.claim("r", stamp(7)).write(b"old")
    mark = store.mark("r")
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", "-mset", "-del")
    with server.client(username="worker", password="secret") as client:
        assert_all_fail(RedisReceiver(client), CHANGES, StoreFailed, "permission")
    assert store.mark("r") == mark
    assert direct.get("zkfence:{r}:data") == b"old"
    reply = store.apply_stamped("r", b"data", stamp(7, op=9))
    assert not reply.duplicate
    assert direct.get("zkfence:{r}:data") == b"data"


def test_failed_mark_update_is_not_reported_as_success(server: LocalRedis, direct: redis.Redis) -> None:
    store = RedisReceiver(direct)
    store.claim("r", stamp(7)).write(b"data")
    mark = store.mark("r")
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all", "-set")
    with server.client(username="worker", password="secret") as client:
        restricted = RedisReceiver(client)
        assert_all_fail(restricted, [CLAIM], StoreFailed, "permission")
        assert_all_fail(restricted, CHANGES[1:], OutcomeUnknown, "HALFDONE")
    assert store.mark("r") == mark  # the op was not recorded


def test_half_done_pipeline_forbids_restarting_any_job(server: LocalRedis, direct: redis.Redis) -> None:
    direct.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">secret", "~*", "+@all")
    with server.client(username="worker", password="secret") as client:
        handle = RedisReceiver(client).claim("r", stamp(7))
        direct.execute_command("ACL", "SETUSER", "worker", "-set")
        with pytest.raises(OutcomeUnknown, match="HALFDONE") as raised, handle.pipeline() as pipe:
            pipe.incr("sold")
    assert str(raised.value).endswith("do not restart the job, even if it records its id")
    assert "unless" not in str(raised.value)
    error = raised.value
    copies = pickle.loads(pickle.dumps(error)), OutcomeUnknown(*error.args)  # Celery rebuilds it from its message
    assert [each.half_done for each in (error, *copies)] == [True] * 3


def test_lost_response_is_not_half_done_whatever_the_resource_is_called() -> None:
    assert not OutcomeUnknown("HALFDONE", stamp(7), "the connection was closed").half_done


def responds(client: redis.Redis) -> bool:
    try:
        return bool(client.ping())
    except redis.ResponseError:
        return False


def test_busy_server_raises_store_failed(server: LocalRedis, direct: redis.Redis) -> None:
    store = RedisReceiver(direct)
    store.claim("r", stamp(7))
    direct.config_set("lua-time-limit", 1)
    with server.client() as busy:

        def loop() -> None:
            with contextlib.suppress(redis.ResponseError):
                busy.eval("while true do end", 0)

        endless = threading.Thread(target=loop)
        endless.start()
        try:
            eventually(lambda: not responds(direct), "the server is at work")
            assert_all_fail(store, [*CHANGES, CLAIM, lambda _: store.mark("r")], StoreFailed, "busy")
        finally:
            direct.script_kill()
            endless.join(60)
            direct.config_set("lua-time-limit", 5000)


def test_loading_server_raises_store_failed() -> None:
    # While loading, Redis serves clients after every key. Loading takes a minute unless the delay is removed.
    with LocalRedis(config={"loading-process-events-interval-bytes": 1024}) as server:
        with server.client() as client:
            RedisReceiver(client).claim("r", stamp(7)).write(b"data")
            client.mset({f"filler-{number}": os.urandom(1024) for number in range(2400)})
            client.config_set("key-load-delay", 25_000)  # microseconds per key
            client.config_rewrite()
            client.bgrewriteaof()
            eventually(lambda: client.info("persistence")["aof_rewrite_in_progress"] == 0, "no rewrite goes on")
        server.kill()
        starting = threading.Thread(target=server.restart)
        starting.start()
        with server.client(retry=Retry(NoBackoff(), 0)) as client:
            store = RedisReceiver(client, durability="asserted")

            def loading() -> bool:
                with pytest.raises(StoreFailed) as caught:
                    store.apply_stamped("r", b"more", stamp(7, op=3))
                return "still loading" in str(caught.value)

            eventually(loading, "the server loads")
            client.config_set("key-load-delay", 0)
            starting.join(60)
            assert store.claim("r", stamp(7, op=4)).read() == b"data"


def test_demoted_master_raises_unsafe_store(server: LocalRedis, direct: redis.Redis, closed_address: str) -> None:
    store = RedisReceiver(direct)
    store.claim("r", stamp(7)).write(b"data")
    direct.execute_command("REPLICAOF", *closed_address.split(":"))
    try:
        assert_all_fail(store, [*CHANGES, CLAIM], UnsafeStore, "connect to the master")
    finally:
        direct.execute_command("REPLICAOF", "NO", "ONE")
    assert direct.get("zkfence:{r}:data") == b"data"
