"""A worker that imports zkfence before it is monkey-patched, as under ``gunicorn --preload``.

Run as ``patched_late.py LIBRARY CHECK ADDRESS NAMESPACE``. It prints ``done`` if the check passes. A wait that was
bound on import blocks every greenlet, so each check needs another greenlet to end its wait.
"""

import faulthandler
import os
import signal
import sys
import threading
import time
from contextlib import suppress

library, check, address, namespace = sys.argv[1:]
faulthandler.dump_traceback_later(100, exit=True)


def blocking_sleep(seconds):
    print("a sleep blocked every greenlet", flush=True)
    os._exit(1)


time.sleep = blocking_sleep  # the patch replaces it, so only a name that was bound on import still refers to it

from zkfence import FencedLock, Leadership, NotConnected, connect, events, exit_on_signals  # noqa: E402
from zkfence.etcd import EtcdClient, EtcdLock  # noqa: E402

if library == "gevent":
    from gevent import monkey

    monkey.patch_all()
else:
    import eventlet

    eventlet.monkey_patch()


def take_turns(lock):
    tokens = []

    def work():
        with lock.acquire(timeout=60) as grant:
            tokens.append(grant.token)
            time.sleep(0.01)
            assert tokens[-1] == grant.token

    workers = [threading.Thread(target=work) for _ in range(3)]
    for worker in workers:
        worker.start()
    work()
    for worker in workers:
        worker.join()
    assert len(tokens) == 4
    assert tokens == sorted(set(tokens))


def zookeeper():
    with connect(address, namespace=namespace, session_timeout=30) as zk:
        take_turns(FencedLock(zk, "a"))
        leadership = Leadership(FencedLock(zk, "a"))
        for term in leadership:
            threading.Timer(0.2, leadership.stop).start()
            assert not term.lasts(600)
        zk.handler.sleep_func(0)  # used for the backoff after a conflict


def closing():
    """A callback and a listener that are still running outlast the time for which closing waits for them."""
    finish = threading.Event()
    unsubscribe = events.listen(lambda _: finish.wait())
    with connect(address, namespace=namespace, session_timeout=30) as zk, FencedLock(zk, "a"):
        zk.handler.callback_queue.put(finish.wait)
    unsubscribe()
    finish.set()


def outage():
    with suppress(NotConnected):
        connect(address, connect_timeout=1)
        raise AssertionError("nothing listens at this address")


def etcd():
    with EtcdClient(address) as client:
        take_turns(EtcdLock(client, "a", ttl=600, namespace=namespace))


def shutdown():
    with suppress(SystemExit), exit_on_signals(interrupt=False, grace=60) as stopping:
        time.sleep(0.1)  # the watchdog starts to wait
        os.kill(os.getpid(), signal.SIGTERM)
        assert stopping.wait(60)


globals()[check]()
print("done")
