"""Benchmark of `RedisReceiver` against plain redis-py commands, with ``appendfsync always``."""

from __future__ import annotations

import hashlib
import itertools
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import redis

from zkfence_receivers import RedisReceiver, Stamp
from zkfence_receivers.testing import LocalRedis, ServerNotFound
from zkfence_receivers.testing._redis import find_redis_server

from ._pair import Location, Pair, Write, claim_stamp, claimed_write

_BATCH: Final = 10
_PIPELINE_DEPTH: Final = 100
_SATURATION_REQUESTS: Final = 10_000


class RedisPair(Pair):
    name = "redis"
    title = "Redis"
    baseline = "SET"

    def missing(self) -> str:
        try:
            find_redis_server()
        except ServerNotFound as error:
            return str(error)
        return ""

    @contextmanager
    def serve(self) -> Iterator[Location]:
        with LocalRedis() as server:
            yield {"host": server.host, "port": str(server.port)}

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with _client(location) as client:
            yield claimed_write(RedisReceiver(client), resource, shared=shared)

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with _client(location) as client:
            yield lambda payload: client.set(f"unfenced:{resource}", payload)


class RedisBatchPair(RedisPair):
    name = "redis-batch"
    title = "Redis, 10 SETs in one step"
    baseline = "MULTI, 10 SETs, EXEC"
    per_write = _BATCH
    single_client = True  # pipeline() is only available to the client that claimed the resource

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with _client(location) as client:
            handle = RedisReceiver(client).claim(resource, claim_stamp())
            keys = [handle.key(str(number)) for number in range(_BATCH)]

            def write(payload: bytes) -> None:
                with handle.pipeline() as pipe:
                    for key in keys:
                        pipe.set(key, payload)

            yield write

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with _client(location) as client:
            keys = [f"unfenced:{resource}:{number}" for number in range(_BATCH)]

            def write(payload: bytes) -> None:
                with client.pipeline(transaction=True) as pipe:
                    for key in keys:
                        pipe.set(key, payload)
                    pipe.execute()

            yield write


class RedisPipelinedPair(RedisPair):
    """Pipelined raw FCALL requests to separate resources, as a busy service in another language would send them.

    The requests carry op numbers, because redis-py resends a pipeline after a connection error.
    """

    name = "redis-pipelined"
    title = "Redis, 100 requests at a time"
    baseline = "SETs"
    per_write = _PIPELINE_DEPTH
    single_client = True

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with _client(location) as client:
            calls = [_claimed_call(client, f"{resource}-{number}") for number in range(_PIPELINE_DEPTH)]
            ops = itertools.count(1)

            def write(payload: bytes) -> None:
                pipe, op = client.pipeline(transaction=False), next(ops)
                for *call, _ in calls:
                    digest = hashlib.sha256(b"write\0" + payload).hexdigest()
                    pipe.execute_command(*call, f"{op} {digest}", payload)
                responses = pipe.execute()
                assert responses == [b"admitted"] * _PIPELINE_DEPTH

            yield write

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with _client(location) as client:
            keys = [f"unfenced:{resource}:{number}" for number in range(_PIPELINE_DEPTH)]

            def write(payload: bytes) -> None:
                pipe = client.pipeline(transaction=False)
                for key in keys:
                    pipe.set(key, payload)
                pipe.execute()

            yield write


class RedisSaturatedPair(RedisPair):
    """Maximum server throughput, measured with redis-benchmark."""

    name = "redis-saturated"
    title = "Redis, saturated (redis-benchmark -P 100)"
    baseline = "SETs"
    per_write = _SATURATION_REQUESTS
    single_client = True

    def missing(self) -> str:
        return super().missing() or ("" if shutil.which("redis-benchmark") else "redis-benchmark was not found")

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with _client(location) as client:
            call = _claimed_call(client, resource)
        yield lambda payload: _saturate(location, [*call, "x" * len(payload)])

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        yield lambda payload: _saturate(location, ["SET", f"unfenced:{resource}", "x" * len(payload)])


def _client(location: Location) -> redis.Redis:
    return redis.Redis(location["host"], int(location["port"]))


def _claimed_call(client: redis.Redis, resource: str) -> list[str]:
    """Claim the resource and return the FCALL arguments for a write (see core.lua), without the payload.

    The call has no op number, so it can be sent repeatedly.
    """
    first = claim_stamp()
    stamp = Stamp(first.token, first.lock, first.holder)
    RedisReceiver(client).claim(resource, stamp)
    stem = f"zkfence:{{{resource}}}:"
    sender = f"{stamp.token} {len(stamp.lock)} {len(stamp.holder)} {stamp.lock} {stamp.holder}"
    return ["FCALL", "zkfence_1_write", "2", f"{stem}mark", f"{stem}data", "write+", sender, ""]


def _saturate(location: Location, command: Sequence[str]) -> None:
    options = [
        "-h",
        location["host"],
        "-p",
        location["port"],
        "-P",
        str(_PIPELINE_DEPTH),
        "-c",
        "10",
        "-n",
        str(_SATURATION_REQUESTS),
        "-q",
    ]
    result = subprocess.run(["redis-benchmark", *options, *command], check=True, capture_output=True, text=True)
    if "requests per second" not in result.stdout:
        raise RuntimeError(result.stdout)
