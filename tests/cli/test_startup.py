"""Tests that commands skip the work that would slow down their start and exit."""

import os
import subprocess
import sys
import uuid

import pytest

from ..tools.fresh_servers import zookeeper as zookeeper

# The hook survives fork, so it also reports what the supervisor of `zkfence run` does.
TRACED_MAIN = """
import atexit, gc, os, sys

def trace(event, arguments):
    if event in ("import", "os.scandir", "os.listdir"):
        os.write(2, f"{event} {arguments[0]}\\n".encode())

sys.addaudithook(trace)
atexit.register(lambda: gc.get_freeze_count() and os.write(2, b"frozen\\n"))
gc.unfreeze()
from zkfence.cli import main
main()
"""
SLOW_IMPORTS = ("asyncio", "rich.progress", "boto3", "obstore", "psycopg", "pymysql", "redis")


@pytest.fixture
def trace(zookeeper):
    """Return a function that runs a command, which must succeed, and returns the traced events."""
    environment = {**os.environ, "ZKFENCE_ZK": zookeeper, "ZKFENCE_NAMESPACE": f"/startup-{uuid.uuid4().hex}"}

    def run(*arguments: str) -> set[str]:
        command = [sys.executable, "-c", TRACED_MAIN, *arguments]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stderr
        events = set(result.stderr.splitlines())
        assert "import typer" in events
        return events

    return run


def imports(*modules: str) -> set[str]:
    return {f"import {module}" for module in modules}


def test_run_skips_slow_imports_process_scans_and_final_garbage_collection(trace):
    events = trace("run", "report", "--timeout", "1m", "--", "true")
    assert not events & imports(*SLOW_IMPORTS, "rich", "zkfence.cli._stores")
    assert not events & {"os.scandir /proc", "os.listdir /proc"}
    assert "frozen" in events


@pytest.mark.parametrize("command", ["check", "locks list"])
def test_zookeeper_command_skips_slow_imports(trace, command):
    assert not trace(*command.split()) & imports(*SLOW_IMPORTS, "zkfence_receivers._files._root")


def test_store_commands_skip_slow_imports(trace, tmp_path):
    put = (sys.executable, "-c", TRACED_MAIN, "put", "--", "echo", "new")
    assert not trace("run", "report", "--store", str(tmp_path), "--", *put) & imports(*SLOW_IMPORTS, "rich.console")
    assert not trace("receiver", "show", str(tmp_path), "report") & imports(*SLOW_IMPORTS, "rich.console")
