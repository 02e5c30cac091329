"""Money transfer workload that uses psycopg2 and ``SELECT zkfence.fence(…)`` instead of a receiver."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import psycopg2  # type: ignore[import-untyped]

import zkfence
from zkfence_receivers import Stamp

from ._bank import NOT_FENCED
from ._context import Context
from ._journal import Rejected
from ._transfer import lock_accounts, transfer


def fence(cursor: Any, account: str, stamp: Stamp) -> None:
    cursor.execute("SELECT zkfence.fence(%s, %s, idle_timeout => '2 s')", [account, stamp.to_json()])


def fenced_transfer(context: Context, connection: Any, grants: Mapping[str, zkfence.Grant]) -> dict[str, Stamp]:
    """Run one fenced transfer, and return the stamps that the committed transaction used."""

    @contextmanager
    def block() -> Iterator[Any]:
        try:
            with connection:
                for account in sorted(stamps):
                    fence(connection.cursor(), account, stamps[account])
                yield connection
        except psycopg2.Error as error:
            if error.pgcode != NOT_FENCED and (error.pgcode or "").startswith("ZK"):
                raise Rejected(error.pgcode) from error
            raise

    stamps = {name: grant.delegate() for name, grant in grants.items()}
    transfer(context, stamps, block())
    return stamps


@contextmanager
def reconnecting(context: Context, job: Callable[[zkfence.Client, Any], None]) -> Iterator[Callable[[], None]]:
    """Run jobs on the same database connection until it fails, so that each job sees state left by earlier ones."""
    connection: Any = None

    def run() -> None:
        nonlocal connection
        try:
            connection = connection or psycopg2.connect(context.options.stores["postgres"])
            job(client, connection)
        except psycopg2.Error as error:
            if error.pgcode == NOT_FENCED:
                raise  # the database must not reject a fenced write as unfenced
            if connection:
                connection.close()
            connection = None

    with context.options.connect() as client:
        yield run


def jobs(context: Context) -> AbstractContextManager[Callable[[], None]]:
    def job(client: zkfence.Client, connection: Any) -> None:
        with lock_accounts(context, client) as grants:
            fenced_transfer(context, connection, grants)

    return reconnecting(context, job)
