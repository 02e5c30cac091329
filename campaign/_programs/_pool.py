"""Workload in which a holder and its process pool make identical changes, which must not be deduplicated."""

import multiprocessing
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress

import zkfence
from zkfence_receivers import RedisHandle, RedisReceiver, Stamp, ZkfenceError

from ._context import Context
from ._ledgers import list_key


def _append(context: Context, handle: RedisHandle, name: str, token: int) -> None:
    with context.journal.attempt(name, token), handle.pipeline() as pipe:
        pipe.rpush(list_key(context.program, handle.resource), f"{name} {token}")
        context.slow_work(token)


def _task(context: Context, delegate: Stamp, name: str) -> None:
    with suppress(ZkfenceError), context.redis() as client:
        _append(context, RedisReceiver(client).claim(context.program, delegate), name, int(delegate.token))


def _delegate(grant: zkfence.Grant, resource: str) -> Stamp:
    # Older zkfence versions (see --library) have no delegate(), so pass a stamp instead.
    return grant.delegate() if hasattr(grant, "delegate") else grant.stamp(resource)


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        with lock as grant:
            handle, name = store.claim(context.program, grant), context.new_job()
            delegates = [_delegate(grant, handle.resource) for _ in range(random.randint(1, 3))]  # noqa: S311
            for task in [pool.submit(_task, context, delegate, name) for delegate in delegates]:
                task.result()
            _append(context, handle, name, int(grant.token))

    store = RedisReceiver(context.redis())
    with context.lock() as lock, ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        yield job
