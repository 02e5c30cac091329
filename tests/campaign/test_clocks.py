"""Tests that a wall clock offset applies to one process and does not affect its monotonic clock or its sleeps."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from campaign._clocks import open_clocks

PRINT_CLOCKS = """
import threading, time
for _ in range(2):
    input()
    started = time.monotonic()
    time.sleep(0.01)
    threading.Event().wait(0.01)
    print(time.time(), time.monotonic() - started, flush=True)
"""


def test_wall_clock_offset_applies_to_running_process(tmp_path: Path) -> None:
    folder = tmp_path / "worker"
    folder.mkdir()
    with open_clocks(["worker"]) as clocks:
        if clocks is None:
            pytest.skip("needs Linux and a C compiler")
        with subprocess.Popen(
            [sys.executable, "-c", PRINT_CLOCKS], cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            for hours in (1, -1):
                clocks.set("worker", hours)
                process.stdin.write("\n")
                process.stdin.flush()
                wall, slept = map(float, process.stdout.readline().split())
                assert round((wall - time.time()) / 3600) == hours
                assert 0.019 < slept < 1800
