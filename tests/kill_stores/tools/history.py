"""History: what writers sent and what they were told, kept outside of the store, and what the store must have then.

Each writer has a log of its own, in lines of ``KIND TOKEN OP ACTION RESOURCE``. ``>`` is written before a request is
sent, ``=`` at once after its acknowledgement, ``?`` where its outcome is unknown, ``!`` where it was refused.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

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

T = TypeVar("T")
Number = tuple[int, int]  # token and op: what orders all requests on a resource


def stamp_of(token: int, op: int) -> Stamp:
    return Stamp(token, LOCK, f"holder-{token}", op=op)


def payload_of(token: int, op: int) -> bytes:
    """It says whose it is, and a torn one would be seen."""
    head = f"{token} {op} ".encode()
    return head + hashlib.sha256(head).hexdigest().encode() * (1 + token % 100)


class Log:
    """One writer's log. A line is one write, but a concurrent reader can see part of it."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def note(self, kind: str, token: int, op: int, action: str, resource: str) -> None:
        os.write(self._fd, f"{kind} {token} {op} {action} {resource}\n".encode())

    def close(self) -> None:
        os.close(self._fd)


@dataclass
class Known:
    """What is known of one resource."""

    token: int = 0  # the highest that was acknowledged
    changed: Number = (0, 0)  # the last write or deletion that was acknowledged
    deletions: set[Number] = field(default_factory=set)  # sent, acknowledged or not
    writes: set[Number] = field(default_factory=set)  # sent, acknowledged or not
    batches: set[Number] = field(default_factory=set)  # acknowledged


class History:
    """All logs of a folder, read as they grow."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.count: Counter[str] = Counter()
        self.by_writer: Counter[str] = Counter()  # acknowledgements
        self._known: dict[str, Known] = {}
        self._read: Counter[Path] = Counter()

    def read(self) -> dict[str, Known]:
        """What is known of each resource by now."""
        for path in sorted(self.folder.glob("*.log")):
            with path.open("rb") as log:
                log.seek(self._read[path])
                for line in log:
                    if not line.endswith(b"\n"):  # still being written: its remainder would look like another line
                        break
                    self._read[path] += len(line)
                    self._learn(path.stem, line.decode())
        return self._known

    def _learn(self, writer: str, line: str) -> None:
        kind, token, op, action, resource = line.split()
        number = int(token), int(op)
        known = self._known.setdefault(resource, Known())
        self.count[kind] += 1
        if kind == ">":
            if action == "write":
                known.writes.add(number)
            elif action == "delete":
                known.deletions.add(number)
        elif kind == "=":
            self.by_writer[writer] += 1
            known.token = max(known.token, number[0])
            if action in ("write", "delete"):
                known.changed = max(known.changed, number)
            elif action == "batch":
                known.batches.add(number)


@dataclass(frozen=True)
class Seen:
    """What the store has of one resource."""

    mark: Mark | None
    data: bytes | None


def look(store: Receiver, resource: str, patience: float) -> Seen:
    """Mark and data of one moment, read without a claim while others go on writing."""

    def attempt() -> Seen:
        mark = store.mark(resource)
        if mark is None:
            return Seen(None, None)
        reading = Stamp(mark.token, mark.lock, mark.holder, Mode.READ)
        return Seen(mark, store.perform(Request(resource, Action.READ, reading)).data)

    return _in_time(attempt, patience, StaleToken)  # somebody newer has written in between


def _in_time(attempt: Callable[[], T], patience: float, *transient: type[ReceiverError]) -> T:
    """What it returns, as soon as the store answers again: parts of it may take longer to start than others."""
    deadline = time.monotonic() + patience
    while True:
        try:
            return attempt()
        except (StoreFailed, StoreBusy, OutcomeUnknown, *transient):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def violations(known: Known, seen: Seen, sent_later: Callable[[], Known]) -> Iterator[str]:
    """What is wrong with what was seen after ``known`` was read. ``sent_later``: what was sent by now."""
    if known.token and (seen.mark is None or seen.mark.token < known.token):
        yield f"the mark is {seen.mark}, below the acknowledged token {known.token}"
    if seen.data is None:
        if known.changed > (0, 0) and not any(number >= known.changed for number in sent_later().deletions):
            yield f"nothing is there, and the last acknowledged change, {known.changed}, was no deletion"
        return
    try:
        token, op = map(int, seen.data.split(b" ", 2)[:2])
    except ValueError:
        yield f"what is there was written by nobody: {seen.data[:40]!r}"
        return
    if seen.data != payload_of(token, op):
        yield f"the data of {(token, op)} is torn"
    if (token, op) not in sent_later().writes:
        yield f"the data of {(token, op)} was sent by nobody"
    if (token, op) < known.changed:
        yield f"the data is of {(token, op)}, and the later change {known.changed} was acknowledged"
    if (token, op) in known.deletions:
        yield f"the data is of {(token, op)}, a deletion"


def check(
    store: Receiver, history: History, journal: Callable[[], set[Number] | None], *, patience: float = 30.0
) -> list[str]:
    """Every violation that can be seen now. ``journal`` tells which batches the store has, where it keeps them;
    ``patience``: seconds that a store may take until it answers."""
    found: list[str] = []
    batches: set[Number] = set()
    known = {resource: Known(k.token, k.changed) for resource, k in history.read().items()}
    for resource, before in known.items():
        try:
            seen = look(store, resource, patience)
            wrong = list(violations(before, seen, lambda r=resource: history.read()[r]))  # type: ignore[misc]
            if before.token > 1 and not _refuses_a_zombie(store, resource, patience):
                wrong.append("an old token was accepted")
        except ReceiverError as error:
            wrong = [f"it cannot be read: {error}"]
        found += [f"{resource}: {what}" for what in wrong]
        batches |= history.read()[resource].batches
    kept = journal()  # after what was acknowledged has been read
    if kept is not None and (lost := batches - kept):
        found.append(f"{len(lost)} acknowledged batches are lost: {sorted(lost)[:3]}")
    return found


def _refuses_a_zombie(store: Receiver, resource: str, patience: float) -> bool:
    try:
        _in_time(lambda: store.apply_stamped(resource, b"of a zombie", stamp_of(1, 1)), patience)
    except StaleToken:
        return True
    return False
