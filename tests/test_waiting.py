"""Tests for the timing helpers in tests/tools/waiting.py."""

import subprocess
import sys
import time

import pytest

from tests.tools.waiting import eventually, time_limit
from zkfence_receivers.testing._signals import freeze, thaw

pytestmark = pytest.mark.slow

FROZEN = """
import sys
from tests.tools.waiting import Stopwatch, eventually, time_limit
with time_limit(2.0), Stopwatch() as watch:
    eventually(lambda: watch.seconds, "the stopwatch is running")
    print("measuring", flush=True)
    sys.stdin.readline()
    assert watch.stall_time > 1
"""


def test_slow_block_exceeds_time_limit() -> None:
    def exceeds_limit() -> bool:  # retried, because a stall that covers the sleep is not counted
        try:
            with time_limit(0.1):
                time.sleep(0.3)
        except AssertionError:
            return True
        return False

    eventually(exceeds_limit, "the limit is exceeded")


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
