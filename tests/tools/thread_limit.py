"""Imitates a container's limit on threads. The kernel's own limit for a user does not apply to root."""

import contextlib
import threading
from unittest import mock


@contextlib.contextmanager
def thread_limit(spare=0):
    """Let only ``spare`` more threads start."""
    start = threading.Thread.start
    permits = threading.Semaphore(spare)

    def start_if_permitted(thread):
        if not permits.acquire(blocking=False):
            raise RuntimeError("can't start new thread")
        start(thread)

    with mock.patch.object(threading.Thread, "start", start_if_permitted):
        yield
