"""``exit_on_signals`` in workers that gevent or eventlet has patched, completely or in part."""

import subprocess
import sys

import pytest

from zkfence import FencedLock, connect

pytestmark = pytest.mark.slow

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "gevent without threads": "from gevent import monkey; monkey.patch_all(thread=False, select=False)",  # grequests
    "gevent without queues": "from gevent import monkey; monkey.patch_all(queue=False)",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
IMPORTS = "import os, signal, sys, threading, time; from zkfence import FencedLock, connect, exit_on_signals"
WORKER = """
def signal_in_thread():
    os.kill(os.getpid(), signal.SIGTERM)
    for _ in range(1000):  # the handler runs here if this thread is a greenlet
        pass

def ready():
    time.sleep(0.1)  # the watchdog starts to wait
    print("ready", flush=True)

def work():
    while True:
        time.sleep(0.5)

def poll():
    while not stopping.wait(0.5):  # a signal that arrives just before a wait is handled only after it
        pass

with exit_on_signals({options}) as stopping:
    with connect(sys.argv[1], namespace=sys.argv[2], session_timeout=30) as zk, FencedLock(zk, "job"):
        try:
            {job}
        finally:
            print("unwound", flush=True)
            {cleanup}
"""
JOBS = {
    "interrupted": ("grace=600", "ready(); work()", "pass"),
    "polling": ("grace=600, interrupt=False", "ready(); poll()", "pass"),
    "outlasts grace": ("grace=0.1, interrupt=False", "ready(); work()", "pass"),
    "cleanup hangs": ("grace=0.1, interrupt=False", "ready(); work()", "work()"),
    "another thread is active": ("grace=600", "threading.Timer(0.1, signal_in_thread).start(); work()", "pass"),
}


@pytest.fixture(params=PATCHES)
def patch(request):
    return PATCHES[request.param]


def terminate(lines, *arguments):
    """Run a program, send it SIGTERM if it reports that it is ready, and return its status and remaining output."""
    command = [sys.executable, "-W", "ignore", "-c", "\n".join(lines), *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as worker:
        try:
            if (output := worker.stdout.readline()) == "ready\n":
                output = ""
                worker.terminate()
            return worker.wait(40), output + worker.stdout.read()
        finally:
            worker.kill()


@pytest.mark.parametrize("name", JOBS)
def test_worker_unwinds_and_frees_its_lock(patch, name, zkfence_ensemble, zkfence_namespace):
    options, job, cleanup = JOBS[name]
    lines = [IMPORTS, patch, WORKER.format(options=options, job=job, cleanup=cleanup)]
    assert terminate(lines, zkfence_ensemble.hosts, zkfence_namespace) == (143, "unwound\n")
    with connect(zkfence_ensemble.hosts, namespace=zkfence_namespace) as zk:
        assert FencedLock(zk, "job").holder() is None


IDLE = """
with exit_on_signals(interrupt=False, grace=600) as stopping:
    os.system(f"(sleep 0.5; kill {os.getpid()}) >/dev/null &")  # arrives while every thread sleeps
    print("waiting", flush=True)
    stopping.wait(600)
"""


def test_signal_wakes_worker_that_has_no_other_activity(patch):
    assert terminate([patch, IMPORTS, IDLE]) == (143, "waiting\n")


IN_THREAD = """
def enter():
    try:
        exit_on_signals().__enter__()
    except RuntimeError as error:
        print("main thread" in str(error))

thread = threading.Thread(target=enter)
thread.start()
thread.join()
"""


def test_other_threads_are_rejected(patch):
    assert terminate([patch, IMPORTS, IN_THREAD]) == (0, "True\n")


WAIT_FOR_ALL = """
import gevent
with exit_on_signals():
    gevent.spawn(time.sleep, 0.01)
    print(gevent.wait(timeout=20))
"""


def test_watchdog_does_not_keep_gevent_waiting():
    assert terminate([PATCHES["gevent"], IMPORTS, WAIT_FOR_ALL]) == (0, "True\n")


NEVER_YIELDS = """
def work():
    try:
        print("ready", flush=True)
        while True:
            sum(range(1000))
    finally:
        print("unwound", flush=True)

with exit_on_signals(grace=600):
    threading.Thread(target=work, daemon=True).start()
    time.sleep(600)
"""


@pytest.mark.parametrize("name", ["gevent", "eventlet"])
def test_green_thread_that_never_yields_is_interrupted(name):
    assert terminate([PATCHES[name], IMPORTS, NEVER_YIELDS]) == (143, "unwound\n")


WAITS_FOR_THREAD = """
from concurrent.futures import ThreadPoolExecutor

def work():
    time.sleep(0.1)  # the main greenlet starts to wait
    print("ready", flush=True)
    while True:
        sum(range(1000))

with exit_on_signals(grace=600), ThreadPoolExecutor() as pool:
    try:
        {wait}
        print("published", flush=True)
    finally:
        time.sleep(0.5)
        print("cleaned up", flush=True)
"""


@pytest.mark.parametrize("name", ["gevent", "eventlet"])
@pytest.mark.parametrize(
    "wait", ["pool.submit(work).result()", "(t := threading.Thread(target=work)).start(); t.join()"]
)
def test_main_greenlet_is_interrupted_while_it_waits_for_a_busy_thread(name, wait):
    assert terminate([PATCHES[name], IMPORTS, WAITS_FOR_THREAD.format(wait=wait)]) == (143, "cleaned up\n")


PATCHED_INSIDE = """
import os
try:
    with exit_on_signals(grace=0.1, interrupt=False):
        from gevent import monkey; monkey.patch_all()
        print("ready", flush=True)
        while True:
            time.sleep(0.5)
except SystemExit as error:
    os._exit(error.code)  # the interpreter's shutdown can crash if gevent was patched in while threads were running
"""


def test_grace_period_ends_if_gevent_patches_inside_the_block():
    assert terminate([IMPORTS, PATCHED_INSIDE]) == (143, "")
