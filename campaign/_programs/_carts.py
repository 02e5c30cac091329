"""Workload with one temporary lock per shopping cart, stored in Redis."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from zkfence_receivers import RedisHandle, RedisReceiver

from ._context import Context
from ._entities import Entities
from ._ledgers import list_key


def _append(handle: RedisHandle, job: str, token: int) -> None:
    with handle.pipeline() as pipe:
        pipe.rpush(list_key("carts", handle.resource), f"{job} {token}")


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    with context.options.connect() as client, context.redis() as redis:
        yield Entities(context, client, RedisReceiver(redis), _append).job
