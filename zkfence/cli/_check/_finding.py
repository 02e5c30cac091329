"""The result type of ``zkfence check``, and a helper that runs a check in the background."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

NOT_WHITELISTED: Final = "4lw.commands.whitelist does not include {}"


class Status(StrEnum):
    OK = "ok"
    UNKNOWN = "unknown"
    WARNING = "warning"
    WRONG = "wrong"


@dataclass(frozen=True, slots=True)
class Finding:
    name: str
    status: Status
    found: str
    advice: str = ""


def in_thread[T](task: Callable[[], T]) -> Future[T]:
    """Run ``task`` in a daemon thread, so that a hung DNS lookup or store cannot block the exit."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(task())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="zkfence-check", daemon=True).start()
    return future
