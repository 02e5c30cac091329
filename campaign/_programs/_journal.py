"""Log of a workload's attempts and observed outcomes, written independently of the library under test."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal, NamedTuple

from zkfence_receivers import AlreadyApplied, OutcomeUnknown, ZkfenceError

DIRECTORY: Final = "programs"


class Record(NamedTuple):
    """A journal record. An attempt with only a ``started`` record was killed, and its outcome is unknown.

    ``unfenced`` means that a write that should have been rejected was committed.
    """

    job: str
    event: Literal["started", "acknowledged", "rejected", "unknown", "unfenced"]
    token: int = 0
    error: str = ""


class Rejected(ZkfenceError):
    """Wraps a rejection that is not raised as a `ZkfenceError`. The message labels it in the report."""


class Journal:
    """An append-only file shared by all processes of a program, so that records are in chronological order."""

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
        """Record the outcome of a block that appends one entry. Driver errors count as an unknown outcome."""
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
            # Skip the first and last lines if they are incomplete because of a concurrent write.
            return [Record(*json.loads(line)) for line in file if line.startswith(b"[") and line.endswith(b"\n")]

    def expect_success(self, *, above: int = 0, worker: str = "") -> Callable[[], bool]:
        """Return a predicate that becomes true once a new write with a token higher than ``above`` is acknowledged.

        Writes acknowledged before this call are ignored. If ``worker`` is given, only that worker's writes count.
        """
        offset = self.path.stat().st_size
        return lambda: any(
            each.event == "acknowledged" and each.token > above and each.job.startswith(worker)
            for each in self.read(offset)
        )
