"""Tests that local servers and their directories are removed however the interpreter exits."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.testing._signals import has_exited
from zkfence_receivers.testing._wait import wait_until

pytestmark = pytest.mark.slow

REDIS = """
from zkfence_receivers.testing import LocalRedis
server = LocalRedis()
server.start()
started = [server]
workspace = server.folder.parent
"""

ZOOKEEPER = """
from zkfence.testing import LocalEnsemble
ensemble = LocalEnsemble(1)
ensemble.start()
started = ensemble.nodes
workspace = ensemble.nodes[0].folder.parent
"""

PRINT_PIDS = """
print(workspace, *(server.pid for server in started), flush=True)
"""

WAIT = """
import time
time.sleep(60)
"""

ORDERLY = {
    "returns": "",
    "raises": "raise RuntimeError",
    "sys.exit": "import sys; sys.exit(3)",
    "with a paused server": "started[0].pause()",
}
ABRUPT = {
    "os._exit": "import os; os._exit(4)",
    "kills itself": "\nimport os, signal; os.kill(os.getpid(), signal.SIGKILL)",
}


def run(program: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )


def read_pids(child: subprocess.Popen[str]) -> tuple[Path, list[int]]:
    """Read the workspace path and the server pids from the child's stdout."""
    assert child.stdout is not None
    workspace, *pids = child.stdout.readline().split()
    return Path(workspace), [int(pid) for pid in pids]


def assert_cleaned_up(workspace: Path, pids: list[int]) -> None:
    assert pids
    assert wait_until(lambda: not workspace.exists(), timeout=60.0)
    assert wait_until(lambda: all(map(has_exited, pids)), timeout=60.0)
    assert wait_until(lambda: not guards_of(workspace), timeout=60.0)


def guards_of(workspace: Path) -> list[Path]:
    return [
        process
        for process in Path("/proc").iterdir()
        if process.name.isdigit() and cmdline_mentions(process, workspace)
    ]


def cmdline_mentions(process: Path, workspace: Path) -> bool:
    try:
        return os.fsencode(workspace) in (process / "cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.parametrize("ending", ORDERLY)
def test_normal_exit_cleans_up_before_terminating(ending: str) -> None:
    with run(REDIS + PRINT_PIDS + ORDERLY[ending]) as child:
        workspace, pids = read_pids(child)
    assert not workspace.exists()
    assert all(map(has_exited, pids))
    assert_cleaned_up(workspace, pids)


@pytest.mark.parametrize("ending", ABRUPT)
def test_abrupt_exit_cleans_up(ending: str) -> None:
    with run(REDIS + PRINT_PIDS + ABRUPT[ending]) as child:
        workspace, pids = read_pids(child)
    assert_cleaned_up(workspace, pids)


@pytest.mark.parametrize("sent", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL, signal.SIGHUP])
def test_exit_by_signal_cleans_up(sent: signal.Signals) -> None:
    with run(REDIS + PRINT_PIDS + WAIT) as child:
        workspace, pids = read_pids(child)
        child.send_signal(sent)
    assert_cleaned_up(workspace, pids)


@pytest.mark.parametrize("ending", [ORDERLY["returns"], ABRUPT["kills itself"]], ids=["orderly", "abrupt"])
def test_ensemble_is_removed_on_interpreter_exit(ending: str) -> None:
    with run(ZOOKEEPER + PRINT_PIDS + ending) as child:
        workspace, pids = read_pids(child)
    assert_cleaned_up(workspace, pids)


def test_interrupt_during_startup_cleans_up(tmp_path: Path) -> None:
    program = f"import tempfile; tempfile.tempdir = {str(tmp_path)!r}\n" + ZOOKEEPER + WAIT
    with run(program) as child:
        assert wait_until(lambda: list(tmp_path.glob("*/node-1/pid")), timeout=60.0)
        [pid_file] = tmp_path.glob("*/node-1/pid")
        assert wait_until(lambda: pid_file.read_text().strip(), timeout=60.0)
        pid = int(pid_file.read_text())
        child.send_signal(signal.SIGINT)
    assert wait_until(lambda: has_exited(pid), timeout=60.0)
    assert wait_until(lambda: not list(tmp_path.iterdir()), timeout=60.0)


def test_exit_of_forked_child_keeps_servers_running() -> None:
    fork = """
import os, sys
child = os.fork()
if child == 0:
    sys.exit()  # with the exit handlers
os.waitpid(child, 0)
"""
    with run(REDIS + fork + PRINT_PIDS + "print(workspace.exists() and server.client().ping(), flush=True)") as child:
        workspace, pids = read_pids(child)
        assert child.stdout is not None
        assert child.stdout.readline() == "True\n"
    assert_cleaned_up(workspace, pids)


def test_surviving_fork_does_not_prevent_cleanup() -> None:
    fork = """
import os, time
fork = os.fork()
if fork == 0:
    os.close(1)
    time.sleep(60)
"""
    with run(REDIS + fork + PRINT_PIDS + "print(fork, flush=True)" + ABRUPT["kills itself"]) as child:
        workspace, pids = read_pids(child)
        assert child.stdout is not None
        fork_pid = int(child.stdout.readline())
    assert_cleaned_up(workspace, pids)
    os.kill(fork_pid, signal.SIGKILL)


def test_forked_child_cannot_control_or_unregister_servers() -> None:
    fork = """
import os
from zkfence_receivers.testing import ServerFailed
child = os.fork()
if child == 0:
    for control in (server.pause, server.kill, server.restart, lambda: server.running, lambda: server.pid):
        try:
            control()
        except ServerFailed as error:
            assert "cannot control" in str(error)
        else:
            os._exit(1)
    os._exit(0)
refused = os.waitpid(child, 0)[1] == 0
"""
    with run(REDIS + fork + PRINT_PIDS + "print(refused, flush=True)" + ABRUPT["kills itself"]) as child:
        workspace, pids = read_pids(child)
        assert child.stdout is not None
        assert child.stdout.readline() == "True\n"
    assert_cleaned_up(workspace, pids)


def test_server_is_detached_from_terminal() -> None:
    # Ctrl-C signals the terminal's foreground process group, and a hangup signals its session.
    with LocalRedis() as server:
        assert os.getpgid(server.pid) != os.getpgrp()
        assert os.getsid(server.pid) != os.getsid(0)
