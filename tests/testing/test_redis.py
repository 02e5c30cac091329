"""Tests for `LocalRedis`: startup, fault injection, restart and cleanup."""

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from zkfence_receivers.testing import LocalRedis, LocalRedisSentinel, ServerFailed, ServerNotFound, _server
from zkfence_receivers.testing._process import ServerProcess
from zkfence_receivers.testing._signals import freeze, has_exited, thaw
from zkfence_receivers.testing._wait import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server() -> Iterator[LocalRedis]:
    with LocalRedis() as server:
        yield server


@pytest.fixture
def client(server: LocalRedis) -> Iterator[redis.Redis]:
    with server.client(decode_responses=True) as client:
        yield client


def test_defaults_are_durable(client: redis.Redis) -> None:
    settings = {
        name: client.config_get(name)[name] for name in ("appendonly", "appendfsync", "maxmemory-policy", "save")
    }
    assert settings == {"appendonly": "yes", "appendfsync": "always", "maxmemory-policy": "noeviction", "save": ""}


def test_url_points_to_server(server: LocalRedis) -> None:
    assert server.url == f"redis://127.0.0.1:{server.port}/0"
    with redis.Redis.from_url(server.url) as client:
        assert client.info("server")["process_id"] == server.pid


def test_config_sets_server_options() -> None:
    config = {"appendfsync": "everysec", "save": "3600 1 300 100", "databases": 2, "requirepass": "secret"}
    with LocalRedis(config=config) as server, server.client(decode_responses=True) as client:
        assert client.config_get("appendfsync", "save", "databases") == {
            "appendfsync": "everysec",
            "save": "3600 1 300 100",
            "databases": "2",
        }
        with server.client(password=None, retry=None) as stranger, pytest.raises(redis.AuthenticationError):
            stranger.ping()


def test_acknowledged_writes_survive_kill(server: LocalRedis) -> None:
    acknowledged = 0

    def write_until_killed() -> None:
        nonlocal acknowledged
        with server.client(retry=None) as writer:
            while True:
                try:
                    acknowledged = writer.incr("counter")
                except redis.ConnectionError:
                    return

    writer = threading.Thread(target=write_until_killed)
    writer.start()
    assert wait_until(lambda: acknowledged > 200, timeout=60.0)
    server.kill()
    writer.join()
    assert not server.running
    port = server.port
    server.restart()
    assert server.port == port
    with server.client() as client:
        assert acknowledged <= int(client.get("counter") or 0) <= acknowledged + 1


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_paused_server_can_be_terminated_and_restarted(server: LocalRedis, client: redis.Redis, end: str) -> None:
    client.set("kept", end)
    server.pause()
    assert server.running
    getattr(server, end)()
    assert not server.running
    orderly = "ready to exit, bye bye" in (server.folder / "log").read_text().splitlines()[-1]
    assert orderly == (end == "stop")
    server.restart()
    assert client.get("kept") == end


def test_pid_file_is_removed_when_server_exits(server: LocalRedis) -> None:
    # The cleanup process kills every registered pid, and a stale pid may have been reused.
    registered = server.folder / "pid"
    assert int(registered.read_text()) == server.pid
    for end in (server.kill, server.stop, lambda: os.kill(server.pid, signal.SIGTERM)):
        end()
        assert wait_until(lambda: not server.running, timeout=60.0)
        assert not registered.exists()
        server.restart()


def test_paused_server_responds_only_after_resume(server: LocalRedis) -> None:
    with server.client() as client, ThreadPoolExecutor(1) as another:
        client.ping()
        server.pause()
        answer = another.submit(client.ping)
        with pytest.raises(TimeoutError):
            answer.result(0.2)
        server.resume()
        assert answer.result(60)


def test_restart_stops_running_server_first(server: LocalRedis, client: redis.Redis) -> None:
    client.set("kept", "restart")
    before = server.pid
    server.restart()
    assert server.pid != before
    assert client.get("kept") == "restart"


def test_close_removes_process_and_directory() -> None:
    server = LocalRedis()
    server.start()
    pid, workspace = server.pid, server.folder.parent
    server.pause()
    server.close()
    server.close()
    assert has_exited(pid)
    assert not workspace.exists()
    assert not server.running
    with pytest.raises(ServerFailed, match="was not started"):
        _ = server.port


def test_second_start_is_rejected(server: LocalRedis) -> None:
    with pytest.raises(ServerFailed, match="already started"):
        server.start()


def test_port_conflict_is_retried_with_new_port(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as blocker:
        taken = blocker.getsockname()[1]
        port_sets = iter([[taken], _server.free_ports(1)])
        monkeypatch.setattr("zkfence_receivers.testing._server.free_ports", lambda count: next(port_sets))
        with LocalRedis() as server:
            assert server.port != taken


def test_other_redis_on_same_port_is_detected(server: LocalRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    port_sets = iter([[server.port], _server.free_ports(1)])
    monkeypatch.setattr("zkfence_receivers.testing._server.free_ports", lambda count: next(port_sets))
    with LocalRedis() as second:
        assert second.port != server.port


def test_invalid_config_error_includes_server_message() -> None:
    with pytest.raises(ServerFailed, match="no-such-setting") as failure:
        LocalRedis(config={"no-such-setting": "1"}).start()
    assert "status 1" in str(failure.value)


def test_missing_server_error_has_install_hint(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("ZKFENCE_REDIS_SERVER", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ServerNotFound, match="apt install --no-remove redis-server"):
        LocalRedis().start()


def test_executable_is_configurable(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with pytest.raises(ServerNotFound, match="'/nowhere/redis-server'"):
        LocalRedis(executable="/nowhere/redis-server").start()
    wrapper = tmp_path / "my-redis"
    wrapper.write_text('#!/bin/sh\necho "my own"\nexec redis-server "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("ZKFENCE_REDIS_SERVER", str(wrapper))
    with LocalRedis() as server:
        assert (server.folder / "log").read_text().startswith("my own\n")


def test_missing_redis_py_error_names_extra() -> None:
    program = "import sys; sys.modules['redis'] = None; import zkfence.testing as t; t.LocalRedis().client()"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "zkfence[redis]" in done.stderr.splitlines()[-1]


def test_start_succeeds_if_server_stalls_after_first_response(monkeypatch: pytest.MonkeyPatch) -> None:
    wait_until_ready = ServerProcess.wait_until_ready

    def stalling(process: ServerProcess, ready: Callable[[int], bool], timeout: float) -> None:
        def ready_then_stall(pid: int) -> bool:
            if is_ready := ready(pid):
                freeze(pid)
            return is_ready

        wait_until_ready(process, ready_then_stall, timeout)
        thaw(process.pid)

    monkeypatch.setattr(ServerProcess, "wait_until_ready", stalling)
    with LocalRedis() as server, server.client() as client:
        assert client.ping()


def test_sentinel_failover_waits_for_stalled_replica() -> None:
    with LocalRedisSentinel() as servers, redis.Redis(port=servers.port, host="127.0.0.1", protocol=2) as sentinel:
        servers.replica.pause()
        assert wait_until(lambda: sentinel.sentinel_slaves(servers.name)[0]["is_sdown"], timeout=60.0)
        resume = threading.Timer(0.5, servers.replica.resume)
        resume.start()
        servers.fail_over()
        resume.join()
        assert sentinel.sentinel_master(servers.name)["port"] == servers.replica.port
