"""Tests that `zkfence run` is transparent to its command and to systemd, except for the documented variables."""

import os
import select
import socket
import subprocess
import sys

import pytest

import zkfence
from zkfence.testing import MemoryZooKeeper

from ..tools.proxy import Proxy
from ..tools.waiting import TIMEOUT, eventually
from .conftest import ZKFENCE
from .test_run import running

pytestmark = pytest.mark.slow

_ADDED = ("TOKEN", "LOCK", "HOLDER", "SLOT", "RESOURCE", "HEADERS", "STAMP", "SENDER", "RUN_STORE", "RUN_HOLDERS")


@pytest.mark.parametrize("locale", [{}, {b"LC_CTYPE": b"POSIX"}, {b"LC_CTYPE": b"C.UTF-8"}])
def test_environment_is_passed_through_unchanged(zkfence_memory: MemoryZooKeeper, locale) -> None:
    given = {b"PATH": os.defpath.encode(), b"odd.name": b"\xe9\n", b"EMPTY": b"", b"LISTEN_PID": b"1", **locale}
    command = [ZKFENCE, "run", "job", "--zk", zkfence_memory.hosts, "--", "env", "-0"]
    found = dict(each.split(b"=", 1) for each in subprocess.check_output(command, env=given).split(b"\0")[:-1])
    for name in _ADDED:
        del found[f"ZKFENCE_{name}".encode()]
    assert found == given


_SERVICE = """
import os, socket
assert os.environ["LISTEN_PID"] == os.environ["WATCHDOG_PID"] == str(os.getpid())
assert "LISTEN_PIDFDID" not in os.environ
socket.socket(fileno=3).accept()[0].sendall(b"served")
"""


def test_watchdog_is_pinged_in_standby_and_socket_survives_restarts(zkfence_memory, tmp_path) -> None:
    systemd = ["sh", "-c", 'LISTEN_FDS=1 LISTEN_PID=$$ WATCHDOG_PID=$$ exec "$@" 3<&0 </dev/null', "sh"]
    run = [ZKFENCE, "run", "job", "--zk", zkfence_memory.hosts, "--restart", "--", sys.executable, "-c", _SERVICE]
    variables = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "40000", "LISTEN_PIDFDID": "7"}
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
        zkfence.connect(zkfence_memory.hosts, session_timeout=30) as zk,
    ):
        manager.bind(variables["NOTIFY_SOCKET"])
        manager.settimeout(TIMEOUT)
        grant = zkfence.FencedLock(zk, "job").acquire()
        with subprocess.Popen([*systemd, *run], stdin=listener, env=os.environ | variables) as process:
            try:
                assert [manager.recv(64) for _ in range(2)] == [b"WATCHDOG=1"] * 2
                grant.release()
                for _ in range(2):
                    with socket.create_connection(listener.getsockname(), TIMEOUT) as client:
                        assert client.recv(64) == b"served"
            finally:
                process.terminate()


_HUNG = """
import os, select
def pinged(seconds):
    return select.select([0], [], [], seconds)[0] and os.read(0, 64)
while pinged(0):
    pass
assert not (pinged(0.3) and pinged(0.3))  # one may have been in flight when the command started
"""


def test_watchdog_is_not_pinged_for_hung_command(zkfence_memory, tmp_path) -> None:
    variables = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "40000"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(variables["NOTIFY_SOCKET"])
        run = [ZKFENCE, "run", "job", "--zk", zkfence_memory.hosts, "--", sys.executable, "-c", _HUNG]
        subprocess.run(run, stdin=manager, env=os.environ | variables, timeout=TIMEOUT, check=True)


def test_standby_reports_connection_loss(zkfence_memory: MemoryZooKeeper) -> None:
    with Proxy(zkfence_memory.hosts) as proxy, zkfence.connect(zkfence_memory.hosts, session_timeout=30) as zk:
        lock = zkfence.FencedLock(zk, "job")
        with lock, running(proxy.address, "job", command=("true",)) as run:
            eventually(lambda: len(lock.contenders()) == 2, "the standby is queued")
            proxy.refuse()
            proxy.cut()
            assert select.select([run.process.stderr], [], [], TIMEOUT)[0]
            assert "no connection to ZooKeeper" in run.process.stderr.readline()
