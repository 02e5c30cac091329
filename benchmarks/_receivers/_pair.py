"""Base class for comparing fenced and unfenced writes to the same store at equal durability."""

from __future__ import annotations

import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from enum import StrEnum
from pathlib import Path
from typing import ClassVar, Final, TypeAlias

from zkfence_receivers import Receiver, Stamp, Token

FOLDER: Final = Path("build/bench-receivers")  # not /tmp, which is often a tmpfs where fsync does nothing

Location: TypeAlias = Mapping[str, str]  # a store's address, as passed to worker processes
Write: TypeAlias = Callable[[bytes], object]


class Side(StrEnum):
    FENCED = "fenced"
    UNFENCED = "unfenced"


class Pair(ABC):
    """Base class for a benchmark of fenced and unfenced writes to one store.

    ``per_write`` is the number of store writes per call. `fenced` and `unfenced` run in worker processes, and `serve`
    runs in the main process.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    baseline: ClassVar[str]  # human-readable description of the unfenced side
    per_write: ClassVar[int] = 1
    single_client: ClassVar[bool] = False  # if true, run only the single-client scenarios
    sized: ClassVar[bool] = True  # if false, write 8 bytes per row and run only with the first payload size

    @abstractmethod
    def missing(self) -> str:
        """Return the reason why this benchmark cannot run here, or an empty string if it can."""

    @abstractmethod
    def serve(self) -> AbstractContextManager[Location]:
        """Start the store for all rounds and yield its location."""

    @abstractmethod
    def fenced(self, location: Location, resource: str, *, shared: bool) -> AbstractContextManager[Write]:
        """Yield a function that writes through the receiver.

        If ``shared`` is true, all clients use the same resource and the same grant.
        """

    @abstractmethod
    def unfenced(self, location: Location, resource: str) -> AbstractContextManager[Write]:
        """Yield a function that writes durably without zkfence."""


def claim_stamp() -> Stamp:
    """Return a stamp whose token is higher than all previous ones."""
    return Stamp(Token(time.time_ns()), "bench/lock", uuid.uuid4().hex, op=1)


def claimed_write(receiver: Receiver, resource: str, *, shared: bool) -> Write:
    """Claim the resource and return a function that writes to it.

    If ``shared`` is true, all clients use one stamp without an op number, so that their concurrent requests are all
    accepted.
    """
    if not shared:
        return receiver.claim(resource, claim_stamp()).write
    stamp = Stamp(Token(2**62), "bench/lock", "all")
    receiver.apply_stamped(resource, b"", stamp)
    return lambda payload: receiver.apply_stamped(resource, payload, stamp)
