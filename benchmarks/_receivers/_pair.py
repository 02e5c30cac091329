"""Pair: one store, written to through its receiver and past it, with the same durability."""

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

FOLDER: Final = Path("build/bench-receivers")  # not /tmp, which is often in memory, where nothing is durable

Place: TypeAlias = Mapping[str, str]  # where a store is, as a worker process is told
Write: TypeAlias = Callable[[bytes], object]


class Side(StrEnum):
    FENCED = "fenced"
    UNFENCED = "unfenced"


class Pair(ABC):
    """``per_write``: how many of the store's own writes one call makes. ``unfenced`` and ``fenced`` are used in worker
    processes, ``serve`` in the benchmark's."""

    name: ClassVar[str]
    title: ClassVar[str]
    rival: ClassVar[str]  # what the unfenced side does, for people
    per_write: ClassVar[int] = 1
    alone: ClassVar[bool] = False  # only with one client
    sized: ClassVar[bool] = True  # otherwise it writes 8 bytes per row, and runs only with the first size

    @abstractmethod
    def missing(self) -> str:
        """Why it cannot run here; empty where it can."""

    @abstractmethod
    def serve(self) -> AbstractContextManager[Place]:
        """The store, for both sides of all rounds."""

    @abstractmethod
    def fenced(self, place: Place, resource: str, *, shared: bool) -> AbstractContextManager[Write]:
        """Through the receiver. ``shared``: other clients write to the resource at the same time, under one grant."""

    @abstractmethod
    def unfenced(self, place: Place, resource: str) -> AbstractContextManager[Write]:
        """As a careful user without zkfence does it."""


def claim_stamp() -> Stamp:
    """Of a holder who is newer than all before."""
    return Stamp(Token(time.time_ns()), "bench/lock", uuid.uuid4().hex, op=1)


def whole_job(receiver: Receiver, resource: str) -> Write:
    """A fresh grant's claim, and its write."""
    return lambda payload: receiver.claim(resource, claim_stamp()).write(payload)


def claimed_write(receiver: Receiver, resource: str, *, shared: bool) -> Write:
    """A claimed resource's write; for a shared one, raw requests of one grant that do not count themselves: the only
    ones that many clients can send at a time and have all of them accepted."""
    if not shared:
        return receiver.claim(resource, claim_stamp()).write
    stamp = Stamp(Token(2**62), "bench/lock", "all")
    receiver.apply_stamped(resource, b"", stamp)
    return lambda payload: receiver.apply_stamped(resource, payload, stamp)
