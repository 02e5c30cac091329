"""The registry of stores for the crash tests. To add one, subclass `Store` and define its workload and `kill`."""

import functools
from collections.abc import Callable
from pathlib import Path

from tests.kill_stores.tools.databases import mariadb, postgres
from tests.kill_stores.tools.libraries import Files, Sqlite
from tests.kill_stores.tools.redis import Redis, valkey
from tests.kill_stores.tools.seaweedfs import SeaweedFS
from tests.kill_stores.tools.store import Store

STORES: dict[str, Callable[[Path], Store]] = {
    "files": Files,
    "files with sidecars": functools.partial(Files, xattrs=False),
    "sqlite": Sqlite,
    "redis": Redis,
    "valkey": valkey,
    "postgres": postgres,
    "mariadb": mariadb,
    "seaweedfs": SeaweedFS,
}
