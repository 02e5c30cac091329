"""A program that forks inside `exit_on_signals`. Arguments: SCENARIO, and that function's arguments."""

import ctypes
import logging  # noqa: F401  # its fork hooks must precede the one below
import multiprocessing
import os
import signal
import sys
import threading
import time
from functools import partial
from signal import SIG_BLOCK, SIG_DFL, SIG_IGN, SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2

libc = ctypes.PyDLL(None)
FORK = multiprocessing.get_context("fork")
SIGNALS = SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2


def sender(signum):
    """Return a function that signals the current thread. It runs no Python code, so the handler runs only later."""
    return partial(libc["raise"], signum)


if sys.argv[1] == "ctrl_c_during_fork":
    os.register_at_fork(after_in_parent=sender(SIGINT))  # directly before zkfence's hooks

from zkfence import FencedLock, connect, exit_on_signals  # noqa: E402

terminate = ctypes.CFUNCTYPE(None)(sender(SIGTERM))
register_c_fork_hooks = libc["__register_atfork"]  # glibc's pthread_atfork(), whose hooks run before Python's


def run_child(function):
    child = FORK.Process(target=function)
    child.start()
    child.join()
    return child.exitcode


def handlers():
    return {signum: signal.getsignal(signum) for signum in SIGNALS}


def mask():
    return signal.pthread_sigmask(SIG_BLOCK, ())


def assert_child_gets(expected):
    def child():
        assert (handlers(), mask()) == (expected, before[1])

    before = handlers(), mask()
    assert run_child(child) == 0
    assert (handlers(), mask()) == before


def work():
    while True:
        time.sleep(0.01)


def worker_with_own_block(hosts, name):
    def worker():
        with exit_on_signals(grace=600), connect(hosts, session_timeout=40) as zk, FencedLock(zk, name):
            signal.raise_signal(SIGTERM)
            work()

    with exit_on_signals(grace=600):
        print(run_child(worker))


def child_signalled_during_fork(depth):
    register_c_fork_hooks(None, None, terminate, None)
    with exit_on_signals(grace=600), exit_on_signals(SIGTERM if depth == "nested" else SIGHUP, grace=600):
        print(run_child(lambda: None))


def parent_signalled_during_fork():
    register_c_fork_hooks(None, terminate, None, None)
    with exit_on_signals(grace=600):
        if os.fork() == 0:
            os._exit(0)
        work()


def ctrl_c_during_fork():
    signal.signal(SIGINT, signal.default_int_handler)
    expected = handlers()
    with exit_on_signals():
        assert_child_gets(expected)


def nested_blocks():
    def framework(signum, frame):
        pass

    signal.signal(SIGHUP, SIG_IGN)
    signal.signal(SIGUSR1, framework)
    expected = handlers()
    with exit_on_signals(SIGHUP, SIGTERM, SIGUSR1, SIGUSR2):
        with exit_on_signals(SIGINT, SIGTERM, SIGUSR1):
            assert_child_gets(expected)
        assert_child_gets(expected)
        signal.signal(SIGUSR2, framework)
        assert_child_gets(expected | {SIGUSR2: framework})
        with exit_on_signals(SIGUSR2):
            assert_child_gets(expected | {SIGUSR2: framework})
    signal.signal(SIGTERM, framework)
    assert_child_gets(handlers())


def blocked_signals():
    def fork_with_each_mask():
        for blocked in ((), [SIGTERM], [SIGHUP, SIGUSR1], ()):
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            assert_child_gets(expected)

    signal.signal(SIGHUP, SIG_DFL)
    expected = handlers()
    with exit_on_signals(SIGTERM, SIGHUP):
        fork_with_each_mask()
        thread = threading.Thread(target=fork_with_each_mask)
        thread.start()
        thread.join()


globals()[sys.argv[1]](*sys.argv[2:])
