"""Workload that alternates fenced transfers with unfenced writes, all of which the database must reject."""

import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

import psycopg2  # type: ignore[import-untyped]

import zkfence
from zkfence_receivers import Stamp

from ._bank import NOT_FENCED, account_of, random_amount
from ._context import Context
from ._journal import Record
from ._psycopg2 import fence, fenced_transfer, reconnecting
from ._transfer import lock_accounts

_MISTAKES: Final = ("no fence", "stale fence", "other row's fence", "committed fence", "rolled-back fence")
# Each statement changes one row, because the program's account already has a posting when it runs.
_WRITES: Final = (
    "UPDATE accounts SET balance = balance + %(amount)s WHERE account = %(account)s",
    "INSERT INTO postings (account, job, token, amount) VALUES (%(account)s, %(job)s, 1, %(amount)s)",
    "DELETE FROM postings WHERE id = (SELECT max(id) FROM postings WHERE account = %(account)s)",
)


def _make_mistake(connection: Any, mistake: str, account: str, stamps: dict[str, Stamp], stale: Stamp) -> None:
    """Call the fence function incorrectly, so that ``account`` stays unfenced. Ignore errors, as careless code
    would.
    """
    if mistake == "no fence":
        return
    cursor, (other,) = connection.cursor(), stamps.keys() - {account}
    fenced = other if mistake == "other row's fence" else account
    cursor.execute("SAVEPOINT unfenced")
    try:
        fence(cursor, fenced, stale if mistake == "stale fence" else stamps[fenced])
    except psycopg2.DatabaseError:
        cursor.execute("ROLLBACK TO unfenced")
    if mistake == "committed fence":
        connection.commit()
    elif mistake == "rolled-back fence":
        cursor.execute("ROLLBACK TO unfenced")


def jobs(context: Context) -> AbstractContextManager[Callable[[], None]]:
    account, journal = account_of(context.program), context.journal
    stale: Stamp | None = None  # stamp of the previous transfer

    def write_unfenced(connection: Any, stamps: dict[str, Stamp]) -> None:
        if stale is None:
            return
        name, mistake, write = context.new_job(), random.choice(_MISTAKES), random.choice(_WRITES)  # noqa: S311
        journal.add(Record(name, "started"))
        try:
            with connection:
                _make_mistake(connection, mistake, account, stamps, stale)
                connection.cursor().execute(write, {"account": account, "job": name, "amount": random_amount()})
        except psycopg2.Error as error:
            if error.pgcode != NOT_FENCED:
                raise
            journal.add(Record(name, "rejected", error=mistake))
        else:
            journal.add(Record(name, "unfenced", error=f"{write.split()[0]} accepted with {mistake}"))

    def job(client: zkfence.Client, connection: Any) -> None:
        nonlocal stale
        with lock_accounts(context, client) as grants:
            stamps = fenced_transfer(context, connection, grants)
            write_unfenced(connection, stamps)  # while the stamps are valid
        write_unfenced(connection, stamps)  # while the next holder's fenced transaction is likely to be open
        stale = stamps[account]

    return reconnecting(context, job)
