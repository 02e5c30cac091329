"""A Python worker: ``python -m benchmarks._locks._worker CONTENDER HOSTS SESSION_TIMEOUT REDIS_PORT``.

Each input line is ``NAMES USE SECONDS CYCLES WORKERS``. The worker acquires and releases locks for at least SECONDS
seconds and CYCLES cycles.

NAMES selects the lock name:

- ``own``: a separate name for each worker.
- ``one``: the same name for all workers.
- ``new``: a name that was never used before.
- ``pool``: a random name from the pool.
- ``fill``: each name in the pool in turn.

USE selects how the lock is used:

- ``kept``: reuse one lock object.
- ``fresh``: create a lock object for each cycle.
- ``paced``: like ``fresh``, with pauses.
- ``redis``: like ``fresh``, with an update in Redis.

WORKERS is always 1 for a Python worker. CuratorWorker.java runs several workers in one process.

The response is a line of JSON with the elapsed time and the duration of each acquire, in seconds, for each worker.
"""

import functools
import json
import random
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Final

import redis
from kazoo.client import KazooClient
from kazoo.recipe.lock import Lock

import zkfence
from zkfence_receivers import RedisReceiver

from ._contender import KAZOO, RAW, TEMPORARY, ZKFENCE
from ._raw import RawLock
from ._row import POOL
from ._wire import Connection

type MakeLock = Callable[[str], AbstractContextManager[object]]

_PACE: Final = 0.1  # seconds
_OWN: Final = uuid.uuid4().hex
_NAMES: Final[dict[str, Callable[[int], str]]] = {
    "own": lambda cycle: _OWN,
    "one": lambda cycle: "one",
    "new": lambda cycle: uuid.uuid4().hex,
    "pool": lambda cycle: f"order-{random.randrange(POOL)}",  # noqa: S311  # not used for security
    "fill": lambda cycle: f"order-{cycle}",
}


class Worker:
    def __init__(self, contender: str, hosts: str, session_timeout: str, redis_port: str) -> None:
        self._contender, self._hosts, self._timeout = contender, hosts, float(session_timeout)
        self._redis = redis.Redis("127.0.0.1", int(redis_port))  # connects on first use
        self._seen: set[str] = set()

    @functools.cached_property
    def _client(self) -> KazooClient:
        if self._contender in (ZKFENCE.name, TEMPORARY.name):
            return zkfence.connect(self._hosts, session_timeout=self._timeout)
        client = KazooClient(self._hosts, timeout=self._timeout)
        client.start()
        return client

    @functools.cached_property
    def _receiver(self) -> RedisReceiver:
        return RedisReceiver(self._redis)

    @contextmanager
    def _locks(self, names: str) -> Iterator[MakeLock]:
        if self._contender == RAW.name:  # the raw client sends no pings, so it needs a new session for each command
            host, _, port = self._hosts.partition(":")
            is_new = names in ("new", "fill") or names not in self._seen
            self._seen.add(names)
            with closing(Connection(host, int(port), self._timeout)) as connection:
                yield functools.partial(RawLock, connection, is_new=is_new, is_contended=names == "one")
        elif self._contender == KAZOO.name:
            client = self._client
            yield lambda name: Lock(client, f"/bench-kazoo/{name}")
        else:
            namespace, temporary = f"/bench-{self._contender}", self._contender == TEMPORARY.name
            yield functools.partial(zkfence.FencedLock, self._client, namespace=namespace, temporary=temporary)

    def run(self, names: str, use: str, seconds: float, cycles: int) -> dict[str, object]:
        name, waits = _NAMES[names], list[float]()
        with self._locks(names) as make:
            kept = make(name(0)) if use == "kept" else None
            started = time.perf_counter()
            while (now := time.perf_counter()) - started < seconds or len(waits) < cycles:
                with kept or make(name(len(waits))) as grant:
                    waits.append(time.perf_counter() - now)
                    if use == "redis":
                        self._increment(grant)
                if use == "paced":
                    time.sleep(_PACE)
        return {"seconds": now - started, "waits": waits}

    def _increment(self, grant: object) -> None:
        if isinstance(grant, zkfence.Grant):
            handle = self._receiver.claim(_OWN, grant)
            handle.write(b"%d" % (int(handle.read() or 0) + 1))
        else:
            self._redis.set(_OWN, int(self._redis.get(_OWN) or 0) + 1)


def main() -> None:
    worker = Worker(*sys.argv[1:])
    for line in sys.stdin:
        names, use, seconds, cycles, _ = line.split()
        result = worker.run(names, use, float(seconds), int(cycles))
        print(json.dumps({"workers": [result]}), flush=True)  # noqa: T201  # responses are sent on stdout


if __name__ == "__main__":
    main()
