"""On Linux, servers are controlled without `ps`, while processes and threads exit."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.tools.exiting_process import fail_below
from tests.tools.waiting import eventually
from zkfence_receivers.testing._signals import children_of, has_exited

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

SERVER_WITH_A_CHILD = """
import os, sys
from zkfence_receivers.testing._process import ServerProcess, Workspace
os.defpath = sys.argv[1]  # the watchdog's PATH
server = ServerProcess(Workspace("test"), "server")
server.start(["sh", "-c", "setsid sleep 300 & echo $!; wait"])
server.wait_until_ready(lambda _: server.log_tail(), 60)
print(server.log_tail(), flush=True)
os._exit(0)
"""


@pytest.fixture
def child(tmp_path, monkeypatch):
    """A child with a name that is hard to parse, on a machine without `ps`."""
    program = tmp_path / os.fsdecode(b"a) Z 1 \xff")
    program.symlink_to("/bin/sh")
    monkeypatch.setenv("PATH", str(tmp_path))
    with subprocess.Popen([program, "-c", "read line"], stdin=subprocess.PIPE) as child:
        yield child.pid


def test_child_is_found_while_a_thread_and_an_unrelated_process_exit(child, monkeypatch):
    fail_below(f"/proc/{os.getpid()}/task/{os.getpid()}/", monkeypatch.setattr)
    fail_below("/proc/1/", monkeypatch.setattr)
    assert child in children_of(os.getpid())
    assert children_of(child) == []
    assert not has_exited(child)


def test_process_can_exit_while_it_is_inspected(child, monkeypatch):
    fail_below(f"/proc/{child}/", monkeypatch.setattr)
    assert has_exited(child)
    assert children_of(child) == []


@pytest.mark.slow
def test_watchdog_kills_children_without_ps_or_children_files(tmp_path):
    for name in ("cat", "cut", "grep", "rm", "sleep"):
        script = f'#!/bin/sh\ncase "$*" in */children*) exit 1; esac\nexec {shutil.which(name)} "$@"\n'
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    child = int(subprocess.check_output([sys.executable, "-c", SERVER_WITH_A_CHILD, tmp_path]))
    try:
        eventually(lambda: has_exited(child), "the watchdog has killed the server's child")
    finally:
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)
