"""Logs of the writers' requests and outcomes, kept outside the store, and the checks of the store against them.

Each writer has its own log, with lines of ``KIND TOKEN OP ACTION RESOURCE``. ``KIND`` is ``>`` before a request is
sent, ``=`` immediately after its acknowledgement, ``?`` if its outcome is unknown, and ``!`` if it was rejected.
"""

import hashlib
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zkfence_receivers import (
    Action,
    Mark,
    Mode,
    OutcomeUnknown,
    Receiver,
    ReceiverError,
    Request,
    StaleToken,
    Stamp,
    StoreBusy,
    StoreFailed,
)

LOCK: Final = "0f3c9a1e/kills"
RESOURCES: Final = ("one", "two", "three")

Number = tuple[int, int]  # (token, op), which orders all requests on a resource


def stamp_of(token: int, op: int) -> Stamp:
    return Stamp(token, LOCK, f"holder-{token}", op=op)


def payload_of(token: int, op: int) -> bytes:
    """Return a payload that identifies its request and makes a torn write detectable."""
    head = f"{token} {op} ".encode()
    return head + hashlib.sha256(head).hexdigest().encode() * (1 + token % 100)


class Log:
    """One writer's log. Each line is a single write, but a concurrent reader can see a partial line."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def note(self, kind: str, token: int, op: int, action: str, resource: str) -> None:
        os.write(self._fd, f"{kind} {token} {op} {action} {resource}\n".encode())

    def close(self) -> None:
        os.close(self._fd)


@dataclass
class Expected:
    """The logged state of one resource."""

    token: int = 0  # highest acknowledged token
    changed: Number = (0, 0)  # last acknowledged write or deletion
    deletions: set[Number] = field(default_factory=set)  # deletions that were sent, acknowledged or not
    writes: set[Number] = field(default_factory=set)  # writes that were sent, acknowledged or not
    batches: set[Number] = field(default_factory=set)  # batches that were acknowledged


class History:
    """An incremental reader of all writer logs in a directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.count: Counter[str] = Counter()
        self.by_writer: Counter[str] = Counter()  # number of acknowledgements per writer
        self._expected: dict[str, Expected] = {}
        self._read: Counter[Path] = Counter()

    def read(self) -> dict[str, Expected]:
        """Read new log lines and return the logged state of each resource."""
        for path in sorted(self.folder.glob("*.log")):
            with path.open("rb") as log:
                log.seek(self._read[path])
                for line in log:
                    if not line.endswith(b"\n"):  # partial line: read it in full next time
                        break
                    self._read[path] += len(line)
                    self._parse_line(path.stem, line.decode())
        return self._expected

    def _parse_line(self, writer: str, line: str) -> None:
        kind, token, op, action, resource = line.split()
        number = int(token), int(op)
        expected = self._expected.setdefault(resource, Expected())
        self.count[kind] += 1
        if kind == ">":
            if action == "write":
                expected.writes.add(number)
            elif action == "delete":
                expected.deletions.add(number)
        elif kind == "=":
            self.by_writer[writer] += 1
            expected.token = max(expected.token, number[0])
            if action in ("write", "delete"):
                expected.changed = max(expected.changed, number)
            elif action == "batch":
                expected.batches.add(number)


@dataclass(frozen=True)
class Observed:
    """The mark and data that the store returned for one resource."""

    mark: Mark | None
    data: bytes | None


def observe(store: Receiver, resource: str, timeout: float) -> Observed:
    """Read the mark and then the data, without a claim, while writers are active."""

    def attempt() -> Observed:
        mark = store.mark(resource)
        if mark is None:
            return Observed(None, None)
        reading = Stamp(mark.token, mark.lock, mark.holder, Mode.READ)
        return Observed(mark, store.perform(Request(resource, Action.READ, reading)).data)

    return _retry(attempt, timeout, StaleToken)  # retry if a newer holder wrote in between


def _retry[T](attempt: Callable[[], T], timeout: float, *transient: type[ReceiverError]) -> T:
    """Call ``attempt`` and retry transient errors until the timeout.

    Some components of a restarted store may not be ready yet.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except (StoreFailed, StoreBusy, OutcomeUnknown, *transient):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def violations(expected: Expected, observed: Observed, sent_later: Callable[[], Expected]) -> Iterator[str]:
    """Yield each way in which the observed state contradicts the expected state.

    ``observed`` must have been read after ``expected``. ``sent_later`` returns the latest logged state, which includes
    requests sent in the meantime.
    """
    if expected.token and (observed.mark is None or observed.mark.token < expected.token):
        yield f"the mark is {observed.mark}, below the acknowledged token {expected.token}"
    if observed.data is None:
        if expected.changed > (0, 0) and not any(number >= expected.changed for number in sent_later().deletions):
            yield f"nothing is there, and the last acknowledged change, {expected.changed}, was no deletion"
        return
    try:
        token, op = map(int, observed.data.split(b" ", 2)[:2])
    except ValueError:
        yield f"what is there was written by nobody: {observed.data[:40]!r}"
        return
    if observed.data != payload_of(token, op):
        yield f"the data of {(token, op)} is torn"
    if (token, op) not in sent_later().writes:
        yield f"the data of {(token, op)} was sent by nobody"
    if (token, op) < expected.changed:
        yield f"the data is of {(token, op)}, and the later change {expected.changed} was acknowledged"
    if (token, op) in expected.deletions:
        yield f"the data is of {(token, op)}, a deletion"


def check(
    store: Receiver, history: History, journal: Callable[[], set[Number] | None], *, timeout: float = 30.0
) -> list[str]:
    """Check the store against the logs and return all violations.

    ``journal`` returns the batches in the store, if it supports them. ``timeout`` is in seconds, for each store
    request.
    """
    found: list[str] = []
    batches: set[Number] = set()
    expected = {resource: Expected(k.token, k.changed) for resource, k in history.read().items()}
    for resource, before in expected.items():
        try:
            observed = observe(store, resource, timeout)
            wrong = list(violations(before, observed, lambda r=resource: history.read()[r]))  # type: ignore[misc]
            if before.token > 1 and not _rejects_stale_write(store, resource, timeout):
                wrong.append("an old token was accepted")
        except ReceiverError as error:
            wrong = [f"it cannot be read: {error}"]
        found += [f"{resource}: {what}" for what in wrong]
        batches |= history.read()[resource].batches
    kept = journal()  # read the journal last, so that it includes every acknowledged batch
    if kept is not None and (lost := batches - kept):
        found.append(f"{len(lost)} acknowledged batches are lost: {sorted(lost)[:3]}")
    return found


def _rejects_stale_write(store: Receiver, resource: str, timeout: float) -> bool:
    try:
        _retry(lambda: store.apply_stamped(resource, b"of a zombie", stamp_of(1, 1)), timeout)
    except StaleToken:
        return True
    return False
