"""`exit_on_signals` interrupts again if Python discards its SystemExit, and only then."""

import subprocess
import sys

import pytest

WORKER = """
{patch}
import gc, signal, sys, time, weakref
import zkfence

class Buffer: ...

def terminate(*_):
    gc.callbacks.clear()
    signal.raise_signal(signal.SIGTERM)

def rows():
    try:
        yield
    finally:
        terminate()

sys.unraisablehook = lambda report: print(report.exc_type.__name__)
with zkfence.exit_on_signals(grace=100):
    try:
        {trigger}
        for _ in range(2000):
            time.sleep(0.01)
    except SystemExit:
        print("interrupted")
    weakref.finalize(Buffer(), lambda: 1 / 0)
    time.sleep(0.05)
    print("cleaned")
"""
IN_CALLBACK = "weakref.finalize(Buffer(), terminate)"
IN_COLLECTION = "gc.callbacks.append(terminate); gc.collect()"


@pytest.mark.parametrize(
    ("trigger", "patch"),
    [
        (IN_CALLBACK, ""),
        *(pytest.param(each, "", marks=pytest.mark.slow) for each in ("next(rows())", IN_COLLECTION, "terminate()")),
        pytest.param(IN_CALLBACK, "from gevent import monkey; monkey.patch_all()", marks=pytest.mark.slow),
    ],
)
def test_worker_is_interrupted_once_and_its_own_hook_gets_other_errors(trigger, patch):
    program = WORKER.format(trigger=trigger, patch=patch)
    worker = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (worker.stdout.split(), worker.returncode) == (["interrupted", "ZeroDivisionError", "cleaned"], 143)
