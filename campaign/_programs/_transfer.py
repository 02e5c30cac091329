"""Workload that transfers money between two accounts with `FencedLocks` and ``store.transaction(grants)``."""

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import psycopg
import pymysql

import zkfence
from zkfence_receivers import Stamp

from . import PROGRAMS
from ._bank import ACCOUNTS, NOT_FENCED, Posting, account_of, post, random_amount
from ._context import Context


def lock_accounts(context: Context, client: zkfence.Client) -> zkfence.Grants:
    """Lock the program's account and a random other one.

    The timeout covers both locks, and a worker that gives up loses its place in the queues. It must therefore allow for
    the slow round trips of a loaded machine, or some workers would never get both.
    """
    own = account_of(context.program)
    other = random.choice([name for name in ACCOUNTS if name != own])  # noqa: S311
    return zkfence.FencedLocks(client, [own, other]).acquire(timeout=5.0)


def transfer(context: Context, grants: Mapping[str, zkfence.Grant | Stamp], block: AbstractContextManager[Any]) -> None:
    """Transfer a random amount inside ``block``, a fenced transaction that yields its connection."""
    name, token, amount = context.new_job(), int(grants[account_of(context.program)].token), random_amount()
    with context.journal.attempt(name, token):
        # A worker stops at the first breakpoint it reaches, so sometimes skip this one to exercise the second.
        if random.random() < 0.5:  # noqa: S311
            context.slow_work(token)
        with block as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT account, balance FROM accounts")  # no row locks: only fencing prevents a lost update
            balances = dict(cursor.fetchall())
            context.slow_work(token)
            for (account, grant), change in zip(grants.items(), (-amount, amount), strict=True):
                balance = balances[account] + change
                cursor.execute("UPDATE accounts SET balance = %s WHERE account = %s", [balance, account])
                post(cursor, Posting(account, name, int(grant.token), change))


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        with lock_accounts(context, client) as held:
            # A delegate skips the client-side lock check, so only the store can reject a stale write.
            delegates = {name: grant.delegate() for name, grant in held.items()}
            grants: Mapping[str, zkfence.Grant | Stamp] = delegates if random.random() < 0.5 else held  # noqa: S311
            try:
                transfer(context, grants, store.transaction(grants))
            except (psycopg.Error, pymysql.Error) as error:
                if getattr(error, "sqlstate", None) == NOT_FENCED:
                    raise  # the database must not reject a fenced write as unfenced

    store = context.postgres() if PROGRAMS[context.program] == "postgres" else context.mariadb()
    with context.options.connect() as client, store:
        yield job
