"""A program that closes clients and keeps running. Arguments: SCENARIO HOSTS."""

import multiprocessing
import signal
import sys
import threading
from uuid import uuid4

import zkfence

scenario, hosts = sys.argv[1:]


def close_under_daemon_thread():
    def hold():
        grant.lost.wait()
        grant.check()

    with zkfence.connect(hosts, session_timeout=40) as zk:
        grant = zkfence.FencedLock(zk, uuid4().hex).acquire()
        thread = threading.Thread(target=hold, daemon=True)
        thread.start()
    thread.join()


def shutting_down(job):
    with zkfence.exit_on_signals(grace=600, interrupt=False):
        signal.raise_signal(signal.SIGTERM)
        job()


def own_hook():
    def report(args):
        print("alert")
        previous(args)

    for _ in range(2):
        if threading.excepthook is not report:
            previous, threading.excepthook = threading.excepthook, report
        close_under_daemon_thread()


def own_hook_during_shutdown():
    threading.excepthook = lambda args: print("alert")
    shutting_down(close_under_daemon_thread)


def many_clients():
    sys.setrecursionlimit(100)
    for _ in range(100):
        zkfence.connect(hosts).__exit__(None, None, None)
    threading.Thread(target=lambda: 1 / 0).start()


def many_clients_during_shutdown():
    shutting_down(many_clients)


def fork_during_shutdown():
    def job():
        close_under_daemon_thread()
        child = multiprocessing.get_context("fork").Process(target=close_under_daemon_thread)
        child.start()
        child.join()

    shutting_down(job)


def forwarded_signal():
    signal.signal(signal.SIGTERM, lambda *_: None)
    shutting_down(close_under_daemon_thread)


globals()[scenario]()
