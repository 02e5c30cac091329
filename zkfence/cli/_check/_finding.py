"""Finding: a line of what `zkfence check` tells."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, TypeVar

T = TypeVar("T")

FORBIDDEN: Final = "4lw.commands.whitelist does not include {}"


class Status(StrEnum):
    OK = "ok"
    UNKNOWN = "unknown"
    WARNING = "warning"
    WRONG = "wrong"


@dataclass(frozen=True, slots=True)
class Finding:
    """``advice``: what to do, where it is not well."""

    name: str
    status: Status
    found: str
    advice: str = ""


def begin(task: Callable[[], T]) -> Future[T]:
    """Run it on a thread that the end of the process does not wait for: a name server or a store may hang."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(task())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="zkfence-check", daemon=True).start()
    return future
