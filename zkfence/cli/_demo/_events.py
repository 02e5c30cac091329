"""The demo's events and verdicts, and the reporter interface that receives them."""

import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from zkfence_receivers import Token

from ._store import StoreKind

type Lines = tuple[str, ...]
"""The lines of a report, to which each worker appends."""


class EventKind(StrEnum):
    GRANTED = "granted"
    QUEUED = "queued"
    CLAIMED = "claimed"
    READ = "read"
    STAMPED = "stamped"
    STOPPED = "stopped"
    EXPIRED = "expired"
    RESUMED = "resumed"
    WROTE = "wrote"
    REFUSED = "refused"
    RELEASED = "released"


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """An event in an act. Fields that do not apply are ``None``.

    ``at``: seconds from the start of the demo until the event was observed.
    ``worker``, ``token``: the worker concerned, and its token.
    ``claimed``: whether a read used the handle of a claim.
    ``late``: whether the worker's session had expired when it sent its write.
    ``found``: the result of a read. ``draft``: the report that the worker writes or is about to write.
    ``report``, ``mark``: the contents of the store after the event.
    ``lost``: acknowledged lines that are missing from the store after the event.
    ``error``: the store's error message for a rejected write.
    """

    at: float
    what: EventKind
    worker: str
    token: Token | None = None
    claimed: bool | None = None
    late: bool | None = None
    found: Lines | None = None
    draft: Lines | None = None
    error: str | None = None
    report: Lines
    mark: Token | None
    lost: Lines

    def to_dict(self) -> dict[str, object]:
        """Return the event for JSON, with tokens in both decimal and dotted form, and without ``None`` fields."""
        fields: dict[str, object] = {"at": round(self.at, 3), "what": self.what.value, "worker": self.worker}
        for name in ("token", "mark"):
            token: Token | None = getattr(self, name)
            if token is not None:
                fields |= {name: str(token), f"{name}_dotted": token.dotted}
        for name in ("claimed", "late", "found", "draft", "report", "lost", "error"):
            value = getattr(self, name)
            if value is not None:
                fields[name] = value
        return fields


@dataclass(frozen=True, slots=True)
class Heading:
    """An act's title, its expected outcome, and the texts to show before and after it."""

    number: str
    title: str
    introduction: str
    conclusion: str
    expected: Outcome


@dataclass(frozen=True, slots=True)
class Setup:
    """The demo's setup, for display. ``zookeeper`` and ``store`` are descriptions, and the timeout is in seconds."""

    zookeeper: str
    store: str
    kind: StoreKind
    session_timeout: float


class LateWrite(StrEnum):
    """The result of the write that the paused worker sent after its session expired."""

    ACCEPTED = "accepted"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The expected outcome of an act. Lines are identified by their labels."""

    late_write: LateWrite
    acknowledged: Lines
    lost: Lines


@dataclass(frozen=True, slots=True)
class Verdict:
    """The actual outcome of an act: the lines that the store accepted and rejected, and the final report."""

    expected: Outcome
    late_write: LateWrite | None
    acknowledged: Lines
    refused: Lines
    report: Lines

    @property
    def lost(self) -> Lines:
        return missing(self.acknowledged, self.report)

    @property
    def leaked(self) -> Lines:
        """The lines that the store rejected but that appear in the report."""
        return tuple(line for line in self.refused if line in self.report)

    @property
    def as_expected(self) -> bool:
        seen = (self.late_write, _labels(self.acknowledged), _labels(self.lost))
        return seen == (self.expected.late_write, self.expected.acknowledged, self.expected.lost) and not self.leaked

    def to_dict(self) -> dict[str, object]:
        return {
            "as_told": self.as_expected,
            "late_write": self.late_write,
            "acknowledged": self.acknowledged,
            "refused": self.refused,
            "report": self.report,
            "lost": self.lost,
        }


class Reporter:
    """Receives the demo's progress. This base class prints only errors; `Timeline` shows everything."""

    def preparing(self, what: str) -> AbstractContextManager[None]:
        """Return a context manager that shows a setup step while it runs."""
        return nullcontext()

    def show_setup(self, setup: Setup) -> None: ...

    def act(self, heading: Heading) -> None: ...

    def waiting(self, **lanes: str) -> AbstractContextManager[None]:
        """Return a context manager that shows a status in the given timeline columns while the block runs."""
        return nullcontext()

    def event(self, event: Event) -> None: ...

    def verdict(self, heading: Heading, verdict: Verdict) -> None: ...

    def error(self, what: str) -> None:
        sys.stderr.write(f"{what}\n")

    def summary(self, verdicts: Sequence[tuple[Heading, Verdict]]) -> None: ...


class Clock:
    def __init__(self) -> None:
        self._start: Final = time.monotonic()

    def __call__(self) -> float:
        return time.monotonic() - self._start


def lines_of(body: bytes | None) -> Lines:
    return tuple((body or b"").decode(errors="replace").splitlines())


def body_of(lines: Iterable[str]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode()


def label_of(line: str) -> str:
    """Return the label of a line, such as ``A1`` for "A1: 40 crates arrived"."""
    return line.partition(":")[0]


def missing(acknowledged: Lines, report: Lines) -> Lines:
    return tuple(line for line in acknowledged if line not in report)


def _labels(lines: Lines) -> Lines:
    return tuple(sorted(label_of(line) for line in lines))
