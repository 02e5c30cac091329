"""Run FileReceiver requests under a signal storm: ``storm.py ROOT xattr|sidecar INTERRUPTS``.

A timer interrupts the main thread at random times with a handler that raises. The script fails if a descriptor or a
lock leaks, or if the resource does not match the last request.
"""

import os
import random
import signal
import sys
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final

from zkfence_receivers import FileReceiver, Stamp
from zkfence_receivers._files._root import Keeping

RESOURCES: Final = 3


class Interrupted(BaseException):
    pass


class Interrupter:
    """Timer that interrupts a call once, by raising from a SIGALRM handler."""

    def __init__(self) -> None:
        self.is_armed = False
        signal.signal(signal.SIGALRM, self._interrupt)

    def _interrupt(self, _signal: int, _frame: object) -> None:
        if self.is_armed:
            self.is_armed = False
            raise Interrupted

    def run(self, call: Callable[[], object], seconds: float) -> bool:
        """Run the call with an interrupt scheduled after ``seconds``. Return whether it was interrupted."""
        try:
            self.is_armed = True
            signal.setitimer(signal.ITIMER_REAL, seconds)
            call()
            self.is_armed = False
        except Interrupted:
            return True
        return False


def open_files() -> list[str]:
    links = []
    for descriptor in os.listdir("/proc/self/fd"):  # noqa: PTH208  # only names are needed
        with suppress(FileNotFoundError):  # the descriptor used by listdir is already closed
            links.append(os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115  # need str, not Path
    return sorted(links)


def main(root: str, keeping: str, count: str) -> None:
    os.fsync = lambda fd: None  # type: ignore[assignment]  # skip fsync so that signals land in Python code
    warnings.simplefilter("error")
    rng, interrupter, interrupts, requests = random.Random(1), Interrupter(), 0, 0
    with (
        FileReceiver(root, lock_timeout=0, _xattrs=keeping == Keeping.XATTR) as store,
        FileReceiver(root, lock_timeout=0) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        for number in range(RESOURCES):
            store.claim(f"report {number}", Stamp(1, "n/l", "h", op=1))
        before, op = open_files(), 1
        while interrupts < int(count):
            op += 1
            name, sent = f"report {op % RESOURCES}", Stamp(1, "n/l", "h", op=op)
            payload = None if op % 7 == 0 else b"%d" % op
            if interrupter.run(partial(store.apply_stamped, name, payload, sent), rng.uniform(0.00001, 0.0004)):
                interrupts += 1
            else:
                requests += 1
            # The lock must be free, both for another thread and for another receiver.
            pool.submit(store.apply_stamped, name, payload, sent).result(60)
            reply = other.apply_stamped(name, payload, sent)
            assert reply.duplicate
            assert other.claim(name, Stamp(1, "n/l", "h", op=None)).read() == payload
        locks = {link for link in open_files() if ".lock" in link}
        assert len(locks) <= RESOURCES + 1, locks
        after = [link for link in set(open_files()) if ".lock" not in link]
        assert sorted(after) == sorted({link for link in before if ".lock" not in link}), after
        assert len(open_files()) <= len(before) + RESOURCES, open_files()
    assert not [link for link in open_files() if root in link], open_files()
    print(interrupts, requests)


if __name__ == "__main__":
    main(*sys.argv[1:])
