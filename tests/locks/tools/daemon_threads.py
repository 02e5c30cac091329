"""A program that exits while a thread uses a lock. Arguments: BACKEND ADDRESS LOCK ENDING WORK."""

import atexit
import signal
import socket
import sys
import threading
import time
from contextlib import ExitStack, suppress

backend, address, name, ending, work = sys.argv[1:]
if ending != "close":
    # This hook runs after zkfence's. It lets the thread print its error on every run, instead of racing with the exit.
    atexit.register(lambda: thread.join())

import zkfence  # noqa: E402


def wait():
    lock.acquire()


def hold():
    grant.lost.wait()
    grant.check()


def retry():
    with suppress(zkfence.NotConnected):
        wait()
    wait()


def request():
    while True:
        client.exists("/")


def handle():
    try:
        wait()
    except zkfence.LockError as error:
        if work == "wrap":
            raise RuntimeError("the standby failed") from error
        if work == "group":
            raise ExceptionGroup("tasks", [error]) from None
        bug = ValueError("a bug")
        if work == "mixed group":
            raise ExceptionGroup("tasks", [error, bug]) from None
        if work == "cycle":
            raise bug from bug
        if work == "bug":
            raise bug  # noqa: B904
        print(type(error).__name__)


def loss():
    stopping.wait()
    raise zkfence.LockLost(name, "the session expired")


def outage():
    grant.lost.wait()
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        zkfence.connect(f"127.0.0.1:{refusing.getsockname()[1]}", connect_timeout=0.1)


class SlowStderr:
    """Keeps a traceback in progress until the program is exiting, and for long enough to be cut off."""

    started = threading.Event()

    def write(self, text):
        if threading.current_thread() is thread and not self.started.is_set():
            self.started.set()
            exiting.wait()
            time.sleep(0.3)
        sys.__stderr__.write(text)

    def flush(self):
        sys.__stderr__.flush()


if backend == "etcd":
    import zkfence.etcd

    client = zkfence.etcd.EtcdClient(address)
    lock = zkfence.etcd.EtcdLock(client, name, ttl=600)
elif backend == "kazoo":
    from kazoo.client import KazooClient

    client = KazooClient(address, timeout=40)
    lock = zkfence.FencedLock(client, name)
    client.start()
else:
    client = zkfence.connect(address, session_timeout=40)
    lock = zkfence.FencedLock(client, name)

with ExitStack() as stack:
    if "signal" in ending:
        stopping = stack.enter_context(zkfence.exit_on_signals(grace=0 if "grace" in ending else 600, interrupt=False))
    for module, limits in {
        "zkfence._signals": ["_UNWIND_TIMEOUT", "_SERVER_TIMEOUT", "_CLOSE_TIMEOUT"],
        "zkfence._client._client": ["_GRACE_AT_EXIT"],
        "zkfence._exit": ["_REPORT_TIMEOUT"],
    }.items():
        if module in sys.modules:  # importing it would register exit hooks that the program would not have
            vars(sys.modules[module]).update(dict.fromkeys(limits, 600))  # for a busy machine

    grant = lock.acquire()
    targets = {each.__name__: each for each in (wait, hold, retry, request, loss, outage)} | {"non-daemon": wait}
    target = targets.get(work, handle)
    thread = threading.Thread(target=target, daemon=work != "non-daemon")
    thread.start()
    while target in (wait, retry, handle) and len(lock.contenders()) < 2:
        time.sleep(0.01)

    if ending == "close":
        exiting, sys.stderr = threading.Event(), SlowStderr()
        atexit.register(exiting.set)
        client.__exit__(None, None, None)
        SlowStderr.started.wait()
    if "signal" not in ending:
        sys.exit(7)
    signal.raise_signal(signal.SIGTERM)
    if "close" in ending:
        client.__exit__(None, None, None)
    if "close" in ending or work == "loss":
        thread.join()
    while "grace" in ending:
        time.sleep(0.01)
