"""Workload that reads a value with ``claim_and_read``, and writes it back with one more entry."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from zkfence_receivers import Receiver, RedisReceiver

from . import PROGRAMS
from ._context import Context


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        with lock as grant:
            # A delegate skips the client-side lock check, so only the store can reject a stale write.
            holder = grant.delegate() if random.random() < 0.5 else grant  # noqa: S311
            handle, entries = store.claim_and_read(context.program, holder)
            name, token = context.new_job(), int(grant.token)
            with context.journal.attempt(name, token):
                context.slow_work(token)
                handle.write((entries or b"") + f"{name} {token}\n".encode())

    receivers: dict[str, Callable[[], Receiver]] = {
        "postgres": context.postgres,
        "mariadb": context.mariadb,
        "redis": lambda: RedisReceiver(context.redis()),
    }
    with context.lock() as lock, receivers[str(PROGRAMS[context.program])]() as store:
        yield job
