"""Tests for the timing helpers in tests/tools/waiting.py."""

from __future__ import annotations

import subprocess
import sys
import time

import pytest

from tests.tools.waiting import time_limit
from zkfence_receivers.testing._signals import freeze, thaw

FROZEN = """
import sys
from tests.tools.waiting import Stopwatch, time_limit
with time_limit(1.0), Stopwatch() as watch:
    print("measuring", flush=True)
    sys.stdin.readline()
    assert watch.stall_time > 1
"""


def test_slow_block_exceeds_time_limit() -> None:
    with pytest.raises(AssertionError), time_limit(0.1):
        time.sleep(1)


def test_stopwatch_excludes_time_while_process_is_stopped() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", FROZEN],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={"PYTHONPATH": ":".join(sys.path)},
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "measuring\n"
        freeze(process.pid)
        time.sleep(2)
        thaw(process.pid)
        process.communicate("\n")
    assert process.returncode == 0
