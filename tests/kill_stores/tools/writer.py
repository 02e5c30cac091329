"""A writer process that sends requests with ever higher tokens until it is killed.

Usage: ``python -m tests.kill_stores.tools.writer SPECIFICATION LOG NUMBER``. The specification is a pickled `Load` in
hex.
"""

import pickle
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tests.kill_stores.tools.history import RESOURCES, Log, payload_of, stamp_of
from zkfence_receivers import (
    AlreadyApplied,
    Handle,
    OutcomeUnknown,
    Receiver,
    ReceiverError,
    Refused,
    Stamp,
)

PAUSE: Final = 0.005  # seconds between retries while the store is down
Batch = Callable[[Handle, int, int], None]


@dataclass(frozen=True)
class Load:
    """A writer's workload. All fields must be picklable."""

    open: Callable[[], Receiver]
    batch: Batch | None = None
    """Runs one block of native store operations that records ``token`` and ``op`` in a journal."""
    disable_durability: Callable[[], None] | None = None
    """Disables durability for a negative control. Called first in the writer process."""


class _Numbered:
    """A claimant with predictable op numbers."""

    def __init__(self, token: int) -> None:
        from zkfence_receivers.words import Stamps

        self._stamps = Stamps(stamp_of(token, 1))

    def stamps(self, resource: str) -> object:
        return self._stamps


class Writer:
    def __init__(self, load: Load, log: Log, number: int) -> None:
        self._store = load.open()
        self._batch = load.batch
        self._log = log
        self._number = number
        self._rng = random.Random(number)

    def work(self) -> None:
        """Claim a resource with a new token, then send a few random reads, writes, deletions or batches."""
        token = time.monotonic_ns() * 16 + self._number  # increases across all writers on this machine
        resource = self._rng.choice(RESOURCES)
        self._log.note(">", token, 1, "claim", resource)
        try:
            handle = self._store.claim(resource, _Numbered(token))  # type: ignore[arg-type]
        except Refused:
            self._log.note("!", token, 1, "claim", resource)
            return
        except OutcomeUnknown:
            self._log.note("?", token, 1, "claim", resource)
            return
        except ReceiverError:
            time.sleep(PAUSE)
            return
        self._log.note("=", token, 1, "claim", resource)
        for op in range(2, self._rng.randrange(3, 7)):
            if not self._request(handle, token, op, resource):
                return

    def _request(self, handle: Handle, token: int, op: int, resource: str) -> bool:
        """Send one random request. Return whether the grant is still usable."""
        kinds = ["write", "write", "write", "delete"] + (["batch"] * 3 if self._batch else [])
        kind = self._rng.choice(kinds)
        self._log.note(">", token, op, kind, resource)
        try:
            if self._rng.random() < 0.2:
                handle.read()
            if kind == "write":
                handle.write(payload_of(token, op))
            elif kind == "delete":
                handle.delete()
            else:
                assert self._batch is not None
                self._batch(handle, token, op)
        except Refused:
            self._log.note("!", token, op, kind, resource)
            return False
        except OutcomeUnknown as error:
            self._log.note("?", token, op, kind, resource)
            if kind == "batch" or not self._retry_until_resolved(kind, resource, error.stamp):
                return False
        except ReceiverError:
            time.sleep(PAUSE)
            return False
        except Exception:  # a database driver error in the batch, which was rolled back
            if kind != "batch":
                raise
            time.sleep(PAUSE)
            return False
        self._log.note("=", token, op, kind, resource)
        return True

    def _retry_until_resolved(self, kind: str, resource: str, stamp: Stamp) -> bool:
        """Retry a request with an unknown outcome until it is resolved. Return whether it was applied."""
        payload = payload_of(stamp.token, stamp.op or 0) if kind == "write" else None
        while True:
            try:
                self._store.apply_stamped(resource, payload, stamp)
            except AlreadyApplied:
                return True
            except Refused:
                return False
            except ReceiverError:
                time.sleep(PAUSE)
            else:
                return True


def main(specification: str, log: str, number: str) -> None:
    load = pickle.loads(bytes.fromhex(specification))  # trusted input from the parent process
    if load.disable_durability is not None:
        load.disable_durability()
    writer = Writer(load, Log(log), int(number))
    while True:
        writer.work()


if __name__ == "__main__":
    main(*sys.argv[1:])
