"""A change is on disk when the receiver acknowledges it, even if the server replies before its fsync.

With I/O threads, Redis 8 does that for most changes on a slow disk, and Valkey 9.1 for a few in a thousand. The
receiver then relies on an undocumented order in the server's event loop: a request that is sent after a reply is
answered only after the fsync. These tests fail if a new server changes that order.
"""

import asyncio
import shlex
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.tools.lossy_proxy import Proxy
from tests.tools.waiting import TIMEOUT
from zkfence_receivers import OutcomeUnknown, RedisReceiver, StaleToken, Token, aio
from zkfence_receivers.conformance import Grant, stamp
from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.testing._redis import find_redis_server

from .test_library import calls
from .tools.documented import WORKER, make_worker
from .tools.wire import valkey

pytestmark = pytest.mark.slow

THREADS = {"io-threads": 3}
WORKERS, JOBS = 8, 15
ROUNDS_ON_VALKEY = 8  # its early replies are rare
COUNT = "return redis.call('INCR', KEYS[1])"


def binary_of(kind):
    """Return the binary of ``valkey``, of ``redis 8``, or of any ``redis``."""
    if kind == "valkey":
        return valkey()
    binary = find_redis_server()
    major = subprocess.check_output([binary, "--version"], text=True).partition(" v=")[2].partition(".")[0]
    if kind == "redis 8" and int(major) < 8:
        pytest.skip("needs Redis 8: make test-current")
    return binary


class Disk:
    """Records how much of a server's append-only file was synced when each change was acknowledged."""

    def __init__(self, directory):
        self._directory, self._synced, self._acknowledged = directory, directory / "synced", {}

    @contextmanager
    def serving(self, kind, config):
        binary, library, wrapper = binary_of(kind), self._directory / "slow_sync.so", self._directory / "server"
        source = Path(__file__).parent / "tools" / "slow_sync.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        self._synced.touch()
        command = shlex.join(["env", f"LD_PRELOAD={library}", f"SYNCED_SIZE={self._synced}", binary])
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o755)
        with LocalRedis(executable=wrapper, config=config) as server:
            with server.client() as admin:
                make_worker(admin)
            [self._file] = server.folder.rglob("*.aof")
            yield server

    def acknowledged(self, text):
        """Record the acknowledgement of the first change that contains ``text``."""
        self._acknowledged[text] = self._synced.stat().st_size

    def unsynced(self):
        """Return the changes that a power failure at their acknowledgement would have lost."""
        content = self._file.read_bytes()
        assert self._acknowledged
        return [text for text, size in self._acknowledged.items() if content.find(text.encode(), 0, size) < 0]


@pytest.fixture
def disk(tmp_path):
    return Disk(tmp_path)


def run_jobs(server, disk, **options):
    def job(_):
        name, value, item, argument = (uuid.uuid4().hex for _ in range(4))
        handle = store.claim(name, Grant(7))
        disk.acknowledged(name)
        handle.write(value.encode())
        disk.acknowledged(value)
        with handle.pipeline() as pipe:
            pipe.set(handle.key("item"), item)
        disk.acknowledged(item)
        handle.run_script("redis.call('SET', KEYS[1], ARGV[1])", [handle.key("item")], [argument])
        disk.acknowledged(argument)

    with server.client(**WORKER) as client, ThreadPoolExecutor(WORKERS) as pool:
        store = RedisReceiver(client, **options)
        list(pool.map(job, range(WORKERS * JOBS)))


@pytest.mark.parametrize("kind", ["redis 8", "valkey"])
@pytest.mark.parametrize("config", [{}, THREADS], ids=["one thread", "io-threads"])
def test_acknowledged_changes_are_synced(disk, kind, config):
    rounds = 1
    if kind == "valkey" and config:  # by default, Valkey uses its threads only under load
        config, rounds = config | {"io-threads-always-active": "yes"}, ROUNDS_ON_VALKEY
    with disk.serving(kind, config) as server, server.client() as admin:
        for _ in range(rounds):
            run_jobs(server, disk)
        assert bool(admin.info()["io_threaded_writes_processed"]) == bool(config)
        assert disk.unsynced() == []


@pytest.mark.parametrize("rule", ["+info", "-info"])
def test_changes_are_synced_with_asserted_durability(disk, rule):
    with disk.serving("redis 8", THREADS) as server, server.client() as admin:
        admin.execute_command("ACL", "SETUSER", "worker", rule)
        run_jobs(server, disk, durability="asserted")
        assert disk.unsynced() == []


def test_valkey_threads_that_start_later_are_noticed():
    with LocalRedis(executable=valkey()) as server, server.client() as admin, server.client() as client:
        handle = RedisReceiver(client).claim("r", Grant(7))
        admin.config_set("io-threads", 3)
        admin.config_resetstat()
        handle.write(b"data")
        assert calls(admin, "hello") == 1


def test_acknowledged_asyncio_changes_are_synced(disk):
    async def work(store):
        handle = await store.claim(uuid.uuid4().hex, Grant(7))
        for _ in range(JOBS):
            await handle.write((value := uuid.uuid4().hex).encode())
            disk.acknowledged(value)

    async def main():
        async with redis.asyncio.Redis(host=server.host, port=server.port, **WORKER) as client:
            store = aio.RedisReceiver(client)
            await asyncio.gather(*(work(store) for _ in range(WORKERS)))

    with disk.serving("redis 8", THREADS) as server:
        asyncio.run(main())
        assert disk.unsynced() == []


def test_redis_8_with_io_threads_replies_before_its_sync(disk, monkeypatch):
    """The jobs above would detect an early reply. If a new Redis fails this test, it no longer needs the HELLO."""
    monkeypatch.setattr("zkfence_receivers._redis._server.replies_early", lambda _: False)
    deadline = time.monotonic() + TIMEOUT
    with disk.serving("redis 8", THREADS) as server:
        while time.monotonic() < deadline:
            run_jobs(server, disk)
            if disk.unsynced():
                return
    pytest.fail("every reply followed its sync")


@pytest.mark.parametrize(
    ("kind", "config", "options", "hellos"),
    [
        ("redis 8", THREADS, {}, 1),
        ("redis 8", THREADS, {"durability": "asserted"}, 1),
        ("redis", {}, {"durability": "asserted"}, 0),
        ("redis", {}, {}, 0),
        ("valkey", THREADS, {}, 1),  # its threads are still idle when the receiver connects
        ("valkey", {}, {}, 0),
    ],
)
def test_only_changes_on_an_affected_server_cost_a_second_request(kind, config, options, hellos):
    def count(request):
        admin.config_resetstat()
        request()
        assert calls(admin, "waitaof") == 0  # it would slow the whole server down
        return calls(admin, "hello")

    def write_stale():
        with pytest.raises(StaleToken):
            handle.write(b"stale")

    with (
        LocalRedis(executable=binary_of(kind), config=config) as server,
        server.client() as admin,
        server.client() as client,
    ):
        store = RedisReceiver(client, **options)
        handle = store.claim("r", stamp(7))
        assert count(lambda: handle.write(b"data")) == hellos
        assert count(handle.read) == 0
        assert count(handle.delete) == hellos
        assert count(lambda: store.adopt("r", stamp(8))) == hellos
        assert count(write_stale) == 0
        assert count(lambda: store._raise_floor("n/", Token(5), all_upgraded=True)) >= hellos


def test_wait_for_replicas_needs_no_second_request():
    config = THREADS | {"repl-diskless-sync-delay": 0}
    with (
        LocalRedis(executable=binary_of("redis 8"), config=config) as master,
        LocalRedis(config={"replicaof": f"{master.host} {master.port}"}),
        master.client() as client,
    ):
        handle = RedisReceiver(client, replicas=1, replicas_timeout=TIMEOUT).claim("r", stamp(7))
        client.config_resetstat()
        handle.write(b"data")
        assert (calls(client, "waitaof"), calls(client, "hello")) == (1, 0)


@pytest.fixture
def threaded():
    with LocalRedis(executable=binary_of("redis 8"), config=THREADS) as server:
        yield server


@pytest.mark.parametrize("setting", ["appendfsync", "appendonly"])
def test_write_does_not_wait_for_a_sync_that_was_turned_off(threaded, setting):
    with threaded.client(socket_timeout=TIMEOUT) as client:
        handle = RedisReceiver(client).claim("r", Grant(7))
        client.config_set(setting, "no")
        handle.write(b"data")
        assert handle.read() == b"data"


def test_lost_confirmation_is_an_unknown_outcome(threaded):
    with Proxy(threaded.port) as proxy, threaded.client(port=proxy.port, retry=Retry(NoBackoff(), 0)) as client:
        handle = RedisReceiver(client).claim("r", Grant(7))
        proxy.lose_request("HELLO")
        with pytest.raises(OutcomeUnknown) as caught:
            handle.run_script(COUNT, ["n"])
        assert handle.run_script(COUNT, ["n"], retry=caught.value) == 1
        assert client.get("n") == b"1"


def test_retry_after_a_lost_confirmation_is_confirmed_too(threaded):
    with Proxy(threaded.port) as proxy, threaded.client(port=proxy.port, retry=Retry(NoBackoff(), 1)) as client:
        handle = RedisReceiver(client).claim("r", Grant(7))
        proxy.lose_reply("HELLO", then=lambda: proxy.lose_reply("*1\r\n$5\r\nHELLO"))
        with pytest.raises(OutcomeUnknown):
            handle.run_script(COUNT, ["n"])
        assert (proxy.lost, client.get("n")) == (2, b"1")


@pytest.mark.parametrize("rule", ["resetpass", "on"], ids=["rejected login", "accepted login"])
def test_reconnect_before_the_confirmation_is_an_unknown_outcome(threaded, monkeypatch, rule):
    """If a worker stalls after the reply, redis-py's health check may reconnect before it sends the HELLO."""
    send = redis.Connection.send_packed_command

    def reconnect_first(connection, command, *arguments, **options):
        if command == [b"*1\r\n$5\r\nHELLO\r\n"]:
            admin.execute_command("ACL", "SETUSER", "worker", rule)
            connection.disconnect()
        send(connection, command, *arguments, **options)

    with threaded.client() as admin, threaded.client(**WORKER, retry=Retry(NoBackoff(), 0)) as client:
        make_worker(admin)
        handle = RedisReceiver(client).claim("r", Grant(7))
        monkeypatch.setattr(redis.Connection, "send_packed_command", reconnect_first)
        with pytest.raises(OutcomeUnknown):
            handle.write(b"data")
        assert admin.get("zkfence:{r}:data") == b"data"
