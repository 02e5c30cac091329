"""Worker process for test_fork that forks while holding a lock, with other threads busy. Prints any failures."""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

import zkfence
from zkfence import FencedLock, FencedLocks, ForkedError, Grant
from zkfence._session import _lease
from zkfence._session._session import Session


def raises_forked_error(use: Callable[[], object]) -> bool:
    try:
        use()
    except ForkedError:
        return True
    return False


def check_in_child(grant: Grant, lock: FencedLock, hosts: str, namespace: str) -> None:
    """Assert that the child holds no locks and never blocks on a mutex that a parent thread held at the fork."""
    assert raises_forked_error(grant.check)
    assert raises_forked_error(lambda: grant.stamp("r"))
    assert raises_forked_error(lambda: lock.acquire(timeout=60))
    assert raises_forked_error(lambda: lock.contenders())
    assert raises_forked_error(
        lambda: FencedLocks(lock._session.client, ["a"], namespace=namespace).acquire(timeout=60)
    )
    assert grant.remaining() == 0
    assert grant.lost.is_set()
    grant.on_lost(lambda grant: print("on_lost was called in the child", flush=True))
    repr(grant)
    grant.release()
    with zkfence.connect(hosts, session_timeout=20.0) as own, contextlib.suppress(zkfence.LockTimeout):
        FencedLock(own, "a", namespace=namespace).acquire(timeout=0.2)
        raise AssertionError("the parent has the lock")


def main(hosts: str, namespace: str) -> None:
    client = zkfence.connect(hosts, session_timeout=10.0)
    lock = FencedLock(client, "a", namespace=namespace)
    grant = lock.acquire()
    session = Session.of(client)
    for locked in (Session._registry, session.holdings_lock, session.lock):
        held, go = threading.Event(), threading.Event()

        def hold(locked: threading.Lock = locked, held: threading.Event = held, go: threading.Event = go) -> None:
            with locked:
                held.set()
                go.wait(60)

        threading.Thread(target=hold).start()
        held.wait()
        child = os.fork()
        if child == 0:
            check_in_child(grant, lock, hosts, namespace)
            sys.exit(0)  # exit normally, so that atexit handlers run
        go.set()
        deadline = time.monotonic() + 60
        while (ended := os.waitpid(child, os.WNOHANG)) == (0, 0):
            if time.monotonic() > deadline:
                print(f"the child hangs: {locked}", flush=True)
                os.kill(child, signal.SIGKILL)
                deadline += 60
            time.sleep(0.02)
        assert ended[1] == 0, "the child has failed"
    deadline = _lease.now() + grant.remaining()
    while _lease.now() + grant.remaining() < deadline + 2:  # wait for heartbeats to extend the lease
        grant.check()
        time.sleep(0.02)
    grant.release()
    assert not lock.contenders()
    client.stop()
    client.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
