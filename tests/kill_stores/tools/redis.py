"""Redis and Valkey backends for the crash tests."""

import functools
from pathlib import Path

import redis

from tests.kill_stores.tools.store import ServerStore, Store
from tests.kill_stores.tools.writer import Load
from zkfence_receivers import RedisReceiver
from zkfence_receivers.testing import LocalRedis


class Redis(ServerStore):
    def __init__(self, folder: Path, executable: str | None = None, **config: str) -> None:
        """Create the server. Any ``config`` override also disables the receiver's durability check."""
        super().__init__(LocalRedis(executable=executable, config={"dir": str(folder), **config}))
        self._asserted = bool(config)

    def load(self) -> Load:
        return Load(functools.partial(OwnRedisClient, self._server.port, asserted=self._asserted))


class OwnRedisClient(RedisReceiver):
    """A Redis receiver that owns and closes its client."""

    def __init__(self, port: int, *, asserted: bool = False) -> None:
        self._client = redis.Redis(port=port, socket_timeout=10.0)
        super().__init__(self._client, durability="asserted" if asserted else "verify")

    def close(self) -> None:
        self._client.close()


def valkey(folder: Path) -> Store:
    from tests.receivers.redis.tools.wire import valkey  # deferred so that writer processes do not import pytest

    return Redis(folder, valkey())
