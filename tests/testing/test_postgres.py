"""Tests for `LocalPostgres` and `LocalPgBouncer`: startup, fault injection, restart and cleanup."""

import contextlib
import os
import pwd
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from zkfence_receivers.testing import LocalPgBouncer, LocalPostgres, ServerFailed, ServerNotFound
from zkfence_receivers.testing._signals import children_of, has_exited
from zkfence_receivers.testing._wait import wait_until

pytestmark = pytest.mark.slow

SAFE = ("fsync", "full_page_writes", "synchronous_commit")
PROGRAM = """
from zkfence_receivers.testing import LocalPgBouncer, LocalPostgres
from zkfence_receivers.testing._signals import children_of
server = LocalPostgres()
server.start()
pooler = LocalPgBouncer(server)
pooler.start()
connection = server.connect()
print(server.folder.parent, pooler.folder.parent, pooler.pid, server.pid, *children_of(server.pid), flush=True)
"""


@pytest.fixture(scope="module")
def server() -> Iterator[LocalPostgres]:
    with LocalPostgres() as server:
        yield server


def test_defaults_are_durable_and_loopback_only(server: LocalPostgres) -> None:
    with server.connect() as conn:
        shown = {
            name: conn.execute(f"SHOW {name}").fetchone()
            for name in (*SAFE, "listen_addresses", "unix_socket_directories")
        }
    assert [value for row in shown.values() for value in row or ()] == ["on", "on", "on", "127.0.0.1", ""]


def test_wrong_password_is_rejected(server: LocalPostgres) -> None:
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        psycopg.connect(server.dsn.replace(server.password, "wrong"))


def test_config_sets_server_parameters() -> None:
    config = {"fsync": "off", "max_connections": 17, "application_name": "it's"}
    with LocalPostgres(config=config) as server, server.connect() as conn:
        shown = [conn.execute(f"SHOW {name}").fetchone() for name in config]
    assert shown == [("off",), ("17",), ("it's",)]


def test_runs_unprivileged_with_private_data_directory(server: LocalPostgres) -> None:
    for pid in (server.pid, *children_of(server.pid)):
        # a backend may have exited since it was listed
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            status = Path(f"/proc/{pid}/status").read_text()
            uids = next(line for line in status.splitlines() if line.startswith("Uid:")).split()[1:]
            assert "0" not in uids
    assert (server.folder / "data").stat().st_mode & 0o077 == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may choose")
def test_root_can_choose_server_user() -> None:
    with LocalPostgres(user="nobody") as server:
        assert Path(f"/proc/{server.pid}").stat().st_uid == pwd.getpwnam("nobody").pw_uid
    with pytest.raises(ServerFailed, match="no user 'no-such-user'"):
        LocalPostgres(user="no-such-user").start()


def test_acknowledged_writes_survive_kill(server: LocalPostgres) -> None:
    acknowledged = 0
    with server.connect(autocommit=True) as conn:
        conn.execute("CREATE TABLE counter AS SELECT 0 AS n")

    def write_until_killed() -> None:
        nonlocal acknowledged
        with server.connect(autocommit=True) as conn:
            while True:
                try:
                    [acknowledged] = conn.execute("UPDATE counter SET n = n + 1 RETURNING n").fetchone() or [0]
                except psycopg.OperationalError:
                    return

    writer = threading.Thread(target=write_until_killed)
    writer.start()
    assert wait_until(lambda: acknowledged > 100, timeout=60.0)
    pids = [server.pid, *children_of(server.pid)]
    server.kill()
    assert all(map(has_exited, pids))
    writer.join()
    assert not server.running
    port = server.port
    server.restart()
    assert server.port == port
    with server.connect() as conn:
        [kept] = conn.execute("SELECT n FROM counter").fetchone() or [0]
    assert acknowledged <= kept <= acknowledged + 1


def test_paused_server_responds_only_after_resume(server: LocalPostgres) -> None:
    responded = threading.Event()
    with server.connect() as conn:

        def query() -> None:
            conn.execute("SELECT 1")
            responded.set()

        server.pause()
        thread = threading.Thread(target=query)
        thread.start()
        assert not responded.wait(0.2)  # the backends are paused too, not only the postmaster
        server.resume()
        thread.join()
    server.pause()
    server.restart()
    with server.connect() as conn:
        assert conn.execute("SELECT 1").fetchone() == (1,)


def test_pgbouncer_proxies_connections_and_restarts(server: LocalPostgres) -> None:
    with LocalPgBouncer(server) as pooler:
        for _ in range(2):
            with psycopg.connect(pooler.dsn) as conn:
                assert conn.execute("SELECT 1").fetchone() == (1,)
            pooler.restart()
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect(pooler.dsn.replace(server.password, "wrong"))


ENDINGS = ("", "server.pause()", "import os; os.kill(os.getpid(), 9)", "server.pause(); import os; os._exit(1)")


@pytest.mark.parametrize("ending", ENDINGS)
def test_any_interpreter_exit_cleans_up(ending: str) -> None:
    with subprocess.Popen([sys.executable, "-c", PROGRAM + ending], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        first, second, *pids = child.stdout.readline().split()
    assert len(pids) > 3
    assert wait_until(lambda: not Path(first).exists() and not Path(second).exists(), timeout=60.0)
    assert wait_until(lambda: all(has_exited(int(pid)) for pid in pids), timeout=60.0)


def test_missing_server_error_has_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ServerNotFound, match="apt install --no-remove postgresql"):
        LocalPostgres(folder_of_binaries=tmp_path).start()
    monkeypatch.setenv("ZKFENCE_POSTGRES_BIN", str(tmp_path))
    with pytest.raises(ServerNotFound, match="ZKFENCE_POSTGRES_BIN"):
        LocalPostgres().start()
    with pytest.raises(ServerNotFound, match="apt install --no-remove pgbouncer"):
        LocalPgBouncer(LocalPostgres(), executable=tmp_path / "pgbouncer").start()


def test_invalid_setting_error_includes_log_tail() -> None:
    with pytest.raises(ServerFailed, match="no_such_setting"):
        LocalPostgres(config={"no_such_setting": "1"}).start()


def test_server_is_detached_from_terminal(server: LocalPostgres) -> None:
    assert os.getsid(server.pid) != os.getsid(0)
