"""Workload with one temporary lock per order in PostgreSQL. Extra workers run earlier releases of zkfence."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from zkfence_receivers import PostgresHandle

from ._context import Context
from ._entities import Entities


def _append(handle: PostgresHandle, job: str, token: int) -> None:
    with handle.transaction() as connection:
        insert = "INSERT INTO entries (program, job, token) VALUES (%s, %s, %s)"
        connection.execute(insert, [f"orders/{handle.resource}", job, token])


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    with context.options.connect() as client, context.postgres() as store:
        yield Entities(context, client, store, _append).job
