"""Tests for the conformance kit's way of pausing a request at a chosen line."""

import subprocess
import sys
import threading
from contextlib import closing

import pytest

from zkfence_receivers.conformance._interleaving import Stepper

# Executor.submit() starts threads while it holds a lock that all executors share. Tracers wrap Thread.start, and the
# garbage collector can run a library's callback there too, so the request can be paused with that lock held.
PAUSED_IN_SUBMIT = """
import threading
from concurrent.futures import ThreadPoolExecutor
from zkfence_receivers.conformance._interleaving import Stepper

stepper, start = Stepper(), threading.Thread.start
threading.Thread.start = lambda thread: start(thread)

def request():
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(str, "done").result()

print({stepper.interleave(request, request, step) for step in stepper.stops(request, 24)})
"""


@pytest.mark.slow
def test_pause_inside_executor_submit_does_not_deadlock(tmp_path):
    program = tmp_path / "program.py"  # lines of `python -c` are not traced
    program.write_text(PAUSED_IN_SUBMIT)
    run = subprocess.run([sys.executable, program], capture_output=True, text=True, timeout=60, check=False)
    assert (run.stdout, run.stderr) == ("{('done', 'done')}\n", "")


def test_error_before_the_pause_propagates_and_the_stepper_closes():
    def request():
        raise KeyError("slow")

    stepper = Stepper()
    with pytest.raises(KeyError, match="slow"):
        stepper.interleave(request, int, 100)
    stepper.close()


def test_other_request_runs_before_the_paused_one_ends():
    ran = threading.Event()
    with closing(Stepper()) as stepper:
        assert stepper.interleave(lambda: ran.wait(30), ran.set, 1) == (True, None)
