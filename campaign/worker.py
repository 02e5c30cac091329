"""Campaign worker that appends lines to pages in several stores: ``python -m campaign.worker OPTIONS NAME``.

The worker is unaware of the injected faults. It continues after errors until it is stopped.
"""

from __future__ import annotations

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

from ._stale_write import Breakpoint
from ._worker_options import Place, WorkerOptions

PAGE_SIZE: Final = 16_000  # bytes; a worker that finds a page full moves to the next one


class Worker:
    def __init__(self, name: str, places: list[Place], breakpoint: Breakpoint) -> None:
        self._name = name
        self._places = places
        self._breakpoint = breakpoint
        self._choose = random.Random(f"{name} {os.getpid()}")  # noqa: S311
        self._pages = {place: max(0, len(place.pages()) - 1) for place in places}
        self._numbers = itertools.count(1)

    def work(self) -> None:
        """Acquire a random store's lock, then read or append to its current page."""
        place = self._choose.choice(self._places)
        try:
            if self._choose.random() < 0.1:
                self._look(place)
            else:
                self._append(place)
        except ZkfenceError:  # lock and store errors are already recorded in the history
            time.sleep(self._choose.uniform(0.0, 0.1))

    def _look(self, place: Place) -> None:
        with place.read_lock.acquire(timeout=self._patience()) as grant:
            place.store.claim(self._page(place), grant).read()

    def _append(self, place: Place) -> None:
        with place.lock.acquire(timeout=self._patience()) as grant:
            report = place.store.claim(self._page(place), grant)
            while len(data := report.read() or b"") > PAGE_SIZE:
                self._pages[place] += 1
                report = place.store.claim(self._page(place), grant)
            page = self._page(place)
            plain = place.control.claim(page, grant).read() or b""
            if self._choose.random() < 0.5:
                grant.check()
            stamp = grant.stamp(page)  # Requests with this stamp are sent even if the lock is lost in the meantime.
            time.sleep(self._choose.uniform(0.0, 0.01))
            self._breakpoint.reach(self._name, str(place.control_file(page)))
            line = self._line()
            place.control.apply_stamped(page, plain + line, stamp)
            data += line
            _deliver(place, page, data, stamp)
            for _ in range(self._choose.randint(0, 4)):
                data += self._line()
                report.write(data)
                report.read()

    def _patience(self) -> float | None:
        """Return a timeout that is usually short, so that workers do not all queue behind a paused holder."""
        return None if self._choose.random() < 0.05 else 0.3

    def _page(self, place: Place) -> str:
        return f"page-{self._pages[place]}"

    def _line(self) -> bytes:
        return f"{self._name} {os.getpid()} {next(self._numbers)}\n".encode()


def _deliver(place: Place, page: str, payload: bytes, stamp: Stamp) -> None:
    """Send the write, and retry once with the same stamp if its outcome is unknown."""
    try:
        place.store.apply_stamped(page, payload, stamp)
    except OutcomeUnknown as error:
        place.store.apply_stamped(page, payload, error.stamp)


def main(path: str, name: str) -> None:
    options = WorkerOptions.load(path)
    with (
        zkfence.exit_on_signals(),
        Recorder(options.history, name) as recorder,
        ExitStack() as ends,
        options.connect() as client,
    ):
        places = [Place(store, options, client, recorder, ends) for store in options.stores]
        worker = Worker(name, places, Breakpoint(options.stop_file.parent))
        while not options.stop_file.exists():
            worker.work()
        options.idle(name)


if __name__ == "__main__":
    main(*sys.argv[1:])
