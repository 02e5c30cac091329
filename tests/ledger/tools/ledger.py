"""Writers that record the outcome of every change, and the comparison of that record with the store."""

import contextlib
import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pymysql

from tests.tools.waiting import eventually
from zkfence_receivers import OutcomeUnknown, RetryableError
from zkfence_receivers.conformance import Grant

# A driver's error from a block promises a rollback, just as a RetryableError does.
NOTHING_CHANGED = (RetryableError, psycopg.Error, pymysql.Error)
CHANGES_PER_CLAIM = 5
PAUSE = 0.01  # seconds between a writer's requests, which keeps the values small and the servers responsive


class Writer:
    """Adds one id after another to a resource, with `write()` or, if it is given, with ``block(handle, id, gate)``.

    The block must call ``gate()`` once, at the point where `Ledger.held` is to stop it.
    """

    def __init__(self, store, resource, block=None):
        self.store, self.resource, self.block = store, resource, block
        self.kind = "block" if block else "write"
        self.outcomes = {}  # by id: the exception, or None after a success
        self.is_waiting = False

    def count(self):
        return sum(error is None for error in list(self.outcomes.values()))


class Ledger:
    """Runs each writer in a thread, for the duration of a ``with`` block."""

    def __init__(self, writers):
        self.writers = writers
        self._numbers = itertools.count(1)  # tokens and ids
        self._open, self._stopped = threading.Event(), threading.Event()
        self._pool = ThreadPoolExecutor(len(writers))

    def __enter__(self):
        self._open.set()
        self._running = [self._pool.submit(self._work, writer) for writer in self.writers]
        return self

    def __exit__(self, *exception):
        self._stopped.set()
        self._open.set()
        self._pool.shutdown()
        for each in self._running:
            each.result()

    def wait_for_successes(self):
        before = {writer: writer.count() for writer in self.writers}
        self._wait_for_each(lambda writer: writer.count() > before[writer], "every writer succeeds")

    @contextlib.contextmanager
    def held(self):
        """Stop every writer just before a change, so that a fault that begins in this block hits all those changes."""
        self._open.clear()
        try:
            self._wait_for_each(lambda writer: writer.is_waiting, "every writer is about to change")
            yield
        finally:
            self._open.set()

    def _wait_for_each(self, condition, what):
        """Wait until ``condition`` holds for every writer, or raise the unexpected error that has stopped one."""
        eventually(lambda: all(map(condition, self.writers)) or any(each.done() for each in self._running), what)
        for each in self._running:
            if each.done():
                each.result()

    def _work(self, writer):
        def gate():
            writer.is_waiting = True
            self._open.wait()
            writer.is_waiting = False

        while not self._stopped.is_set():
            time.sleep(PAUSE)
            try:
                handle = writer.store.claim(writer.resource, Grant(next(self._numbers)))
                value = handle.read() or b""
            except RetryableError, OutcomeUnknown:  # neither changes any data
                continue
            for _ in range(CHANGES_PER_CLAIM):
                number = next(self._numbers)
                value += b"%d " % number
                try:
                    if writer.block:
                        writer.block(handle, number, gate)
                    else:
                        gate()
                        handle.write(value)
                except (*NOTHING_CHANGED, OutcomeUnknown) as error:
                    writer.outcomes[number] = error
                    break
                writer.outcomes[number] = None
                time.sleep(PAUSE)

    def audit(self, store, added_by_blocks):
        """Return the number of each outcome, and the outcomes that the store contradicts. Stop the writers first."""
        stored = Counter(map(int, added_by_blocks))
        for resource in {writer.resource for writer in self.writers}:
            stored.update(map(int, (store.claim(resource, Grant(next(self._numbers))).read() or b"").split()))
        totals, false = Counter(), []
        for writer in self.writers:
            for number, error in writer.outcomes.items():
                outcome = "success" if error is None else type(error).__name__
                totals[writer.kind, outcome, "applied" if stored[number] else "absent"] += 1
                allowed = {1} if error is None else {0, 1} if isinstance(error, OutcomeUnknown) else {0}
                if stored[number] not in allowed:
                    false.append(f"{writer.kind} {number} was applied {stored[number]} times: {outcome} {error or ''}")
        return totals, false
