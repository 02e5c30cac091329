"""What a program attempted and which result it saw. Written by the program, not by the library under test."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal, NamedTuple

from zkfence_receivers import AlreadyApplied, OutcomeUnknown, ZkfenceError

DIRECTORY: Final = "programs"


class Record(NamedTuple):
    """An attempt that has only its ``started`` record was killed: its outcome is unknown.

    ``unfenced``: a write that had to be rejected was committed.
    """

    job: str
    event: Literal["started", "acknowledged", "rejected", "unknown", "unfenced"]
    token: int = 0
    error: str = ""


class Rejected(ZkfenceError):
    """A rejection that does not arrive as a `ZkfenceError`. Its message is its name in the report."""


class Journal:
    """One append-only file for all processes of a program, so its order is the order in time."""

    def __init__(self, folder: Path, program: str) -> None:
        self.path = folder / DIRECTORY / f"{program}.journal"

    def create(self) -> None:
        self.path.parent.mkdir(exist_ok=True)
        self.path.touch()

    def add(self, record: Record) -> None:
        with self.path.open("ab", buffering=0) as file:
            file.write(json.dumps(record).encode() + b"\n")

    @contextmanager
    def attempt(self, job: str, token: int) -> Iterator[None]:
        """Record the outcome of a block that appends one entry. A driver's error leaves the outcome unknown."""
        self.add(Record(job, "started"))
        try:
            yield
        except Exception as error:
            certain = isinstance(error, ZkfenceError) and not isinstance(error, OutcomeUnknown | AlreadyApplied)
            name = str(error) if isinstance(error, Rejected) else type(error).__name__
            self.add(Record(job, "rejected" if certain else "unknown", token, name))
            raise
        self.add(Record(job, "acknowledged", token))

    def read(self, offset: int = 0) -> list[Record]:
        with self.path.open("rb") as file:
            file.seek(offset)
            # The first and the last line may be parts of records that were being written.
            return [Record(*json.loads(line)) for line in file if line.startswith(b"[") and line.endswith(b"\n")]

    def expect_success(self, *, above: int = 0, worker: str = "") -> Callable[[], bool]:
        """A condition: since this call, a write with a higher token was acknowledged (to ``worker``, if given)."""
        offset = self.path.stat().st_size
        return lambda: any(
            each.event == "acknowledged" and each.token > above and each.job.startswith(worker)
            for each in self.read(offset)
        )
