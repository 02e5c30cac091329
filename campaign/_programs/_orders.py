"""Workload with one temporary lock per order in PostgreSQL. Extra workers run earlier releases of zkfence."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg

from zkfence_receivers import PostgresHandle

from ._context import Context
from ._entities import Entities


def _append(handle: PostgresHandle, job: str, token: int) -> None:
    with handle.transaction() as connection:
        insert = "INSERT INTO entries (program, job, token) VALUES (%s, %s, %s)"
        connection.execute(insert, [f"orders/{handle.resource}", job, token])


def _is_connection_lost(error: psycopg.Error) -> bool:
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate.startswith(("08", "57P", "25P03"))  # a connection failure, a termination, the idle timeout


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        try:
            entities.job()
        except psycopg.Error as error:  # errors in a block's own SQL remain the driver's
            if not _is_connection_lost(error):
                raise

    with context.options.connect() as client, context.postgres() as store:
        entities = Entities(context, client, store, _append)
        yield job
