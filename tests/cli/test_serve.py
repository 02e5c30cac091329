"""Tests for `zkfence receiver STORE serve`, run as a subprocess and accessed over HTTP."""

import fcntl
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest
import trustme
from kazoo.client import KazooClient
from typer.testing import CliRunner

from tests.tools.postgres_url import postgres_url
from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence.cli._app import app
from zkfence.cli._serve import _create_listener
from zkfence.testing import LocalEnsemble, Zombie, holding
from zkfence_receivers import HttpReceiver, LeaseOver, StaleToken, Stamp, StoreBusy, StoreFailed
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalPostgres, LocalRedis, LocalS3

from .conftest import ZKFENCE
from .tools.receiver_command import run


@contextmanager
def serving(*arguments: str, files: int = 0, **environment: str) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """Start a gateway, yield its URL and process, and assert a clean shutdown. ``files`` limits open files."""
    command = [str(ZKFENCE), "receiver", *arguments, "--listen", "127.0.0.1:0"]
    if not any(name.startswith("ZKFENCE_GATEWAY_KEY") for name in environment):
        command.append("--no-key")
    if files:
        command = ["sh", "-c", f'ulimit -n {files}; exec "$@"', "sh", *command]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env={**os.environ, **environment}) as process:
        assert process.stderr is not None
        try:
            line = process.stderr.readline()
            found = re.search(r"at (https?://\S+)$", line)
            assert found is not None, line + process.stderr.read()
            yield found[1], process
            process.terminate()
            assert process.wait(60) == 0
            # skip the log lines of rejected requests
            log = [line for line in process.stderr if " from 127.0.0.1: " not in line]
            assert log == []  # uvicorn logs an error if clients delay its shutdown past the timeout
        finally:
            process.kill()


@pytest.fixture
def files(tmp_path: Path) -> list[str]:
    (tmp_path / "store").mkdir()
    return ["serve", str(tmp_path / "store")]


@pytest.fixture(params=["file", *slow("sqlite", "redis", "postgres", "s3")])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the command-line arguments that serve an empty store."""
    match request.param:
        case "file":
            return ["serve", str(tmp_path)]
        case "sqlite":
            (tmp_path / "store.db").touch()
            return ["serve", str(tmp_path / "store.db")]
        case "redis":
            redis: LocalRedis = request.getfixturevalue("zkfence_redis")
            return ["serve", f"redis://{redis.host}:{redis.port}?prefix={tmp_path.name}"]
        case "postgres":
            postgres: LocalPostgres = request.getfixturevalue("zkfence_postgres")
            from zkfence_receivers import PostgresReceiver

            with PostgresReceiver(postgres.dsn, schema=f"served_{tmp_path.name}") as receiver:
                receiver.migrate()
            return ["serve", postgres_url(postgres.dsn, schema=f"served_{tmp_path.name}")]
        case _:
            s3: LocalS3 = request.getfixturevalue("zkfence_s3")
            monkeypatch.setenv("AWS_ACCESS_KEY_ID", "anyone")
            monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "anyone")
            monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
            return ["serve", f"s3://{s3.bucket}/{tmp_path.name}?endpoint_url={s3.url}"]


def test_gateway_rejects_stale_writes(store: list[str]) -> None:
    with serving(*store) as (url, _), HttpReceiver(url) as receiver:
        old = receiver.claim("report-7", Grant(7))
        old.write(b"old")
        new = receiver.claim("report-7", Grant(8))
        assert new.read() == b"old"
        new.write(b"new")
        with pytest.raises(StaleToken):
            old.write(b"late")
        assert new.read() == b"new"
        assert new.delete()


@pytest.mark.slow
def test_gateway_is_unhealthy_if_redis_user_cannot_read_floors() -> None:
    with LocalRedis() as redis, redis.client() as admin:
        keys = ("~zkfence:{zkfence-health*", "%R~zkfence:{}:floors")
        admin.execute_command("ACL SETUSER", "gateway", "on", ">pw", "+@all", *keys)
        with serving("serve", f"redis://gateway:pw@{redis.host}:{redis.port}") as (url, _):
            assert run("check", url).status == 0
            admin.execute_command("ACL SETUSER", "gateway", "resetkeys", keys[0])
            eventually(lambda: "{}:floors" in run("check", url).stdout, "the health check names the missing key")


@pytest.mark.slow
def test_rejections_appear_in_log_and_metrics(files: list[str]) -> None:
    with serving(*files, "--metrics", "127.0.0.1:0") as (url, process), HttpReceiver(url) as receiver:
        assert process.stderr is not None
        metrics = process.stderr.readline().rpartition(" ")[2].strip()
        old = receiver.claim("report-7", Grant(7))
        receiver.claim("report-7", Grant(8))
        with pytest.raises(StaleToken):
            old.write(b"late")

        assert "StaleToken: 'report-7'" in process.stderr.readline()
        count = r'zkfence_request_duration_seconds_count{error_type="StaleToken",.*zkfence_store="FileReceiver"} 1.0'
        eventually(lambda: re.search(count, urlopen(metrics, timeout=60).read().decode()), "it was counted")


# Acquires a lock and prints a stamp, which the test sends after pausing the process.
HOLDER = """
import sys, zkfence
with zkfence.connect(sys.argv[1], session_timeout=4) as zk, zkfence.FencedLock(zk, "r", namespace=sys.argv[2]) as grant:
    print(grant.stamp("r").to_json(), flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
def test_check_lease_option_rejects_holder_with_expired_session(
    files: list[str], zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    zookeeper = ("--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace)
    command = [sys.executable, "-c", HOLDER, zkfence_ensemble.hosts, zkfence_namespace]
    with (
        serving(*files, "--check-lease", *zookeeper) as (url, _),
        HttpReceiver(url) as receiver,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker,
        Zombie(worker) as zombie,
    ):
        assert worker.stdout is not None
        stamp = Stamp.from_json(worker.stdout.readline())
        receiver.apply_stamped("r", b"in time", stamp)
        zombie.pause_past_session(zkfence_zk, holding("r", namespace=zkfence_namespace))
        with pytest.raises(LeaseOver):
            receiver.apply_stamped("r", b"late", stamp.later(1))
    assert (Path(files[-1]) / "r").read_bytes() == b"in time"


@pytest.mark.slow
def test_sigterm_right_after_startup_exits_cleanly(files: list[str]) -> None:
    for _ in range(3):
        with serving(*files, ZKFENCE_ZK="zk1:2181"):  # ZKFENCE_ZK is ignored without --check-lease
            pass


def test_connections_use_tcp_nodelay() -> None:
    with (
        _create_listener("127.0.0.1", 0) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as connection,
    ):
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.slow
def test_installed_httptools_is_not_used(files, tmp_path):
    """uvicorn prefers that parser, which buffers headers of any size. This stand-in cannot parse a request."""
    (tmp_path / "httptools.py").write_text("class HttpRequestParser: ...")
    with serving(*files, PYTHONPATH=str(tmp_path)) as (url, _), HttpReceiver(url) as receiver:
        assert receiver.mark("r") is None


@pytest.mark.slow
def test_max_bytes_limits_payload_size(files: list[str]) -> None:
    with serving(*files, "--max-bytes", "10") as (url, _), HttpReceiver(url) as receiver:
        handle = receiver.claim("r", Grant(7))
        handle.write(b"x" * 10)
        with pytest.raises(StoreFailed, match="up to 10 bytes"):
            handle.write(b"x" * 11)


@pytest.mark.slow
def test_shutdown_completes_request_in_flight(files: list[str]) -> None:
    with serving(*files) as (url, process), HttpReceiver(url) as receiver:
        handle = receiver.claim("r", Grant(7))
        lock = next((Path(files[-1]) / ".zkfence").glob("r*.lock"))
        with _locked(lock):
            done = threading.Event()
            writing = threading.Thread(target=lambda: (handle.write(b"data"), done.set()))
            writing.start()
            assert not done.wait(3)  # gives a slow machine time to receive the request
            process.send_signal(signal.SIGTERM)
            assert not done.wait(0.5)
        writing.join(60)
        assert done.is_set()
    assert (Path(files[-1]) / "r").read_bytes() == b"data"


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_repeated_signals_do_not_change_exit_status(files: list[str], signum: int) -> None:
    with serving(*files) as (_, process):
        deadline = time.monotonic() + 60
        while process.poll() is None and time.monotonic() < deadline:
            process.send_signal(signum)
            time.sleep(0.001)
        assert process.returncode == 0, process.stderr.read()
        process.stderr.read()  # Python may log a signal that arrives while its handler is being replaced


@pytest.mark.slow
def test_idle_connections_do_not_block_new_clients(files: list[str]) -> None:
    with serving(*files, files=64) as (url, process), HttpReceiver(url, timeout=20) as receiver, ExitStack() as clients:
        host, _, port = url.removeprefix("http://").partition(":")

        def connect() -> socket.socket:
            return clients.enter_context(socket.create_connection((host, int(port)), timeout=20))

        def send(request: str, *headers: str) -> bytes:
            client = connect()
            client.sendall("\r\n".join([f"{request} HTTP/1.1", "Host: x", *headers, "", ""]).encode())
            return client.recv(1000)

        for _ in range(15):
            for _ in range(5):  # a larger burst would be rejected with a one-second retry hint
                connect()
            assert send("GET /health").startswith(b"HTTP/1.1 204 ")
        receiver.claim("r", Grant(7)).write(b"data")
        for _ in range(32):
            begun = send("PUT /data?resource=r", "Fencing-Token: 7", "Content-Length: 9", "Expect: 100-continue")
            assert begun.startswith(b"HTTP/1.1 100 ")
        with pytest.raises(StoreBusy, match="at its limit"):
            receiver.claim("r", Grant(8))
        assert send("GET /health").startswith(b"HTTP/1.1 204 ")
        assert process.stderr is not None
        assert "32 clients are connected" in process.stderr.readline()


@contextmanager
def _locked(lock: Path) -> Iterator[None]:
    with lock.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.mark.slow
def test_tls_gateway_rejects_client_without_key(files: list[str], tmp_path: Path) -> None:
    authority, certificate, trusting = trustme.CA(), tmp_path / "gateway.pem", ssl.create_default_context()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    authority.configure_trust(trusting)
    environment = {"ZKFENCE_GATEWAY_KEY": "s3cret", "HOME": str(tmp_path)}
    with ExitStack() as ends, serving(*files, "--tls", "~/gateway.pem", **environment) as (url, _):
        assert url.startswith("https://")
        idle = ends.enter_context(HttpReceiver(url, tls=trusting, key="s3cret"))
        idle.claim("r", Grant(7)).write(b"data")
        with HttpReceiver(url, tls=trusting) as stranger, pytest.raises(StoreFailed, match="key is missing"):
            stranger.claim("r", Grant(8))


@pytest.mark.slow
def test_renewed_certificate_and_key_are_used_without_restart(files: list[str], tmp_path: Path) -> None:
    certificate, key = tmp_path / "gateway.pem", tmp_path / "key"
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    key.write_text("first")
    with serving(*files, "--tls", str(certificate), ZKFENCE_GATEWAY_KEY_FILE=str(key)) as (url, _):
        authority, trusting = trustme.CA(), ssl.create_default_context()
        authority.configure_trust(trusting)
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
        key.write_text("second")
        with HttpReceiver(url, tls=trusting, key="second") as store:
            assert store.mark("r") is None


def startup_error(*arguments: str, **environment: str) -> str:
    result = CliRunner(env={"ZKFENCE_GATEWAY_KEY": "s3cret", **environment}).invoke(app, ["receiver", *arguments])
    assert result.exit_code in (1, 2), (result.output, result.exception)
    return str(result.output)


@pytest.mark.parametrize("key", [None, "", "\n"])
def test_missing_or_empty_key_prevents_the_start(files, key):
    assert "or pass --no-key" in startup_error(*files, ZKFENCE_GATEWAY_KEY=key)


@pytest.mark.slow
def test_key_that_is_set_is_required_even_with_no_key(files):
    with (
        serving(*files, "--no-key", ZKFENCE_GATEWAY_KEY="s3cret") as (url, _),
        HttpReceiver(url) as stranger,
        pytest.raises(StoreFailed, match="key is missing"),
    ):
        stranger.claim("r", Grant(8))


def test_listening_on_public_address_requires_gateway_key(files: list[str]) -> None:
    for address in ("0.0.0.0:0", "[::]:0"):
        assert "not a loopback" in startup_error(*files, "--listen", address, "--no-key", ZKFENCE_GATEWAY_KEY="")
    assert "printable ASCII" in startup_error(*files, "--listen", "0.0.0.0:0", ZKFENCE_GATEWAY_KEY="two words")


def test_invalid_configuration_fails_before_listening(files: list[str], tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert "in use" in startup_error(*files, "--listen", f"127.0.0.1:{port}")
    for address in ("8700", "localhost:http", "127.0.0.1:70000"):
        assert "HOST:PORT" in startup_error(*files, "--listen", address)
    for pem in (tmp_path / "nowhere", Path(__file__)):
        assert "PEM file" in startup_error(*files, "--tls", str(pem))
    assert "does not exist" in startup_error("serve", str(tmp_path / "nowhere"))
    assert "does not exist" in startup_error("serve", str(tmp_path / "nowhere"))
    assert "refused" in startup_error("serve", f"redis://127.0.0.1:{port}")
    assert "--zk" in startup_error(*files, "--check-lease", ZKFENCE_ZK="")
    assert "without --check-lease" in startup_error(*files, "--zk", "zk1:2181")
    assert "host:port" in startup_error(*files, "--check-lease", "--zk", "zk1:port")
    assert "absolute path" in startup_error(*files, "--check-lease", "--zk", "zk1:2181", "--namespace", "reports")
