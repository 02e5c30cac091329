"""Campaign worker that appends lines to pages in several stores: ``python -m campaign.worker OPTIONS NAME``.

The worker is unaware of the injected faults. It continues after errors until it is stopped.
"""

import itertools
import os
import random
import sys
import time
from contextlib import ExitStack
from typing import Final

import zkfence
from zkfence.verify import Recorder
from zkfence_receivers import OutcomeUnknown, Stamp, ZkfenceError

from ._breakpoint import Breakpoint
from ._worker_options import GuardedStore, WorkerOptions

PAGE_SIZE: Final = 16_000  # bytes; a worker that finds a page full moves to the next one


class Worker:
    def __init__(self, name: str, guarded_stores: list[GuardedStore], breakpoint: Breakpoint) -> None:
        self._name = name
        self._guarded_stores = guarded_stores
        self._breakpoint = breakpoint
        self._rng = random.Random(f"{name} {os.getpid()}")  # noqa: S311
        self._pages = {guarded: max(0, len(guarded.pages()) - 1) for guarded in guarded_stores}
        self._numbers = itertools.count(1)

    def work(self) -> None:
        """Acquire a random store's lock, then read or append to its current page."""
        guarded = self._rng.choice(self._guarded_stores)
        try:
            if self._rng.random() < 0.1:
                self._read(guarded)
            else:
                self._append(guarded)
        except ZkfenceError:  # lock and store errors are already recorded in the history
            time.sleep(self._rng.uniform(0.0, 0.1))

    def _read(self, guarded: GuardedStore) -> None:
        with guarded.read_lock.acquire(timeout=self._acquire_timeout()) as grant:
            guarded.store.claim(self._page(guarded), grant).read()

    def _append(self, guarded: GuardedStore) -> None:
        with guarded.lock.acquire(timeout=self._acquire_timeout()) as grant:
            report = guarded.store.claim(self._page(guarded), grant)
            while len(data := report.read() or b"") > PAGE_SIZE:
                self._pages[guarded] += 1
                report = guarded.store.claim(self._page(guarded), grant)
            page = self._page(guarded)
            plain = guarded.control.claim(page, grant).read() or b""
            if self._rng.random() < 0.5:
                grant.check()
            stamp = grant.stamp(page)  # Requests with this stamp are sent even if the lock is lost in the meantime.
            time.sleep(self._rng.uniform(0.0, 0.01))
            self._breakpoint.reach(self._name, str(guarded.control_file(page)))
            line = self._line()
            guarded.control.apply_stamped(page, plain + line, stamp)
            data += line
            _deliver(guarded, page, data, stamp)
            for _ in range(self._rng.randint(0, 4)):
                data += self._line()
                report.write(data)
                report.read()

    def _acquire_timeout(self) -> float | None:
        """Return a timeout that is usually short, so that workers do not all queue behind a paused holder."""
        return None if self._rng.random() < 0.05 else 0.3

    def _page(self, guarded: GuardedStore) -> str:
        return f"page-{self._pages[guarded]}"

    def _line(self) -> bytes:
        return f"{self._name} {os.getpid()} {next(self._numbers)}\n".encode()


def _deliver(guarded: GuardedStore, page: str, payload: bytes, stamp: Stamp) -> None:
    """Send the write, and retry once with the same stamp if its outcome is unknown."""
    try:
        guarded.store.apply_stamped(page, payload, stamp)
    except OutcomeUnknown as error:
        guarded.store.apply_stamped(page, payload, error.stamp)


def main(path: str, name: str) -> None:
    options = WorkerOptions.load(path)
    with (
        zkfence.exit_on_signals(),
        Recorder(options.history, name) as recorder,
        ExitStack() as stack,
        options.connect() as client,
    ):
        guarded_stores = [GuardedStore(store, options, client, recorder, stack) for store in options.stores]
        worker = Worker(name, guarded_stores, Breakpoint(options.stop_file.parent))
        while not options.stop_file.exists():
            worker.work()
        options.idle(name)


if __name__ == "__main__":
    main(*sys.argv[1:])
