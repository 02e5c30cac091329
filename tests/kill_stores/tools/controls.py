"""Stores with fsync disabled, used as negative controls. A valid power loss test must fail for them."""

import functools
import os
from collections.abc import Callable
from pathlib import Path

from tests.kill_stores.tools.libraries import Files, Sqlite
from tests.kill_stores.tools.redis import Redis
from tests.kill_stores.tools.store import Store


def no_fsync() -> None:
    os.fsync = os.fdatasync = lambda fd: None


def no_synchronous() -> None:
    from zkfence_receivers._sqlite import _database

    _database._SETTINGS["synchronous"] = 0  # type: ignore[index]


CONTROLS: dict[str, Callable[[Path], Store]] = {
    "files, no fsync": functools.partial(Files, disable_durability=no_fsync),
    "sqlite, no fsync": functools.partial(Sqlite, disable_durability=no_synchronous),
    "redis, no fsync": functools.partial(Redis, appendfsync="no"),
}
