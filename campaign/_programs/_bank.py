"""Accounts in protected tables or in Redis, which several programs share. Each has a lock of the same name.

A transfer moves money between the program's own account and a random other one, and adds a posting to each.
"""

import json
import random
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

import psycopg
import redis

from zkfence_receivers import MySQLReceiver, PostgresReceiver

from .._worker_options import WorkerOptions
from . import BANKING, PROGRAMS

# The four spare accounts let transfers continue while a paused worker holds the locks of two accounts.
ACCOUNTS: Final = tuple(f"account-{name}" for name in (*BANKING, *range(4)))
OPENING_BALANCE: Final = 10**9
NOT_FENCED: Final = "ZK001"  # the SQLSTATE of a write that a protected table rejects
POSTINGS_KEY: Final = "postings"  # in Redis, a list of JSON arrays

_TABLES: Final = {
    "accounts": "account varchar(64) PRIMARY KEY, balance bigint NOT NULL",
    "postings": "id serial PRIMARY KEY, account varchar(64), job varchar(64), token bigint, amount bigint",
}


class Posting(NamedTuple):
    """A row of the postings table. ``token`` is the token of the account's lock."""

    account: str
    job: str
    token: int
    amount: int


class Books(NamedTuple):
    """The balances and postings of one database, with postings in insertion order."""

    balances: Mapping[str, int]
    postings: list[Posting]


def stores_of(programs: Sequence[str]) -> list[str]:
    return sorted({str(PROGRAMS[name]) for name in programs if name in BANKING})


def account_of(program: str) -> str:
    return f"account-{program}"


def balance_key(account: str) -> str:
    return f"balance/{account}"


def random_amount() -> int:
    """Return an amount from a wide range, so that two errors are unlikely to cancel out."""
    return random.randint(1, 10**6)  # noqa: S311


def post(cursor: Any, posting: Posting) -> None:
    cursor.execute("INSERT INTO postings (account, job, token, amount) VALUES (%s, %s, %s, %s)", posting)


def create(options: WorkerOptions, store: str, *, triggers: bool) -> None:
    if store == "redis":
        with closing(connect(options, store)) as client:
            for name in ACCOUNTS:
                client.set(balance_key(name), OPENING_BALANCE)
        return
    with closing(connect(options, store)) as connection:
        cursor = connection.cursor()
        for table, columns in _TABLES.items():
            cursor.execute(f"CREATE TABLE {table} ({columns})")
        cursor.executemany("INSERT INTO accounts VALUES (%s, %s)", [(name, OPENING_BALANCE) for name in ACCOUNTS])
        connection.commit()
    address = options.stores[store]
    receiver = PostgresReceiver(address) if store == "postgres" else MySQLReceiver(address)
    with receiver:
        if isinstance(receiver, MySQLReceiver):
            receiver.migrate(routines=True)
        for table in _TABLES:
            receiver.protect(table, resource="{account}")
            if not triggers:
                receiver.unprotect(table)


def read(options: WorkerOptions, store: str) -> Books:
    with closing(connect(options, store)) as connection:
        if store == "redis":
            balances = {name: int(connection.get(balance_key(name))) for name in ACCOUNTS}
            return Books(balances, [Posting(*json.loads(each)) for each in connection.lrange(POSTINGS_KEY, 0, -1)])
        cursor = connection.cursor()
        cursor.execute("SELECT account, balance FROM accounts")
        balances = dict(cursor.fetchall())
        cursor.execute("SELECT account, job, token, amount FROM postings ORDER BY id")
        return Books(balances, [Posting(*row) for row in cursor.fetchall()])


def connect(options: WorkerOptions, store: str) -> Any:
    if store == "redis":
        return redis.Redis.from_url(options.stores[store])
    if store == "mariadb":
        return MySQLReceiver(options.stores[store])._connect()
    return psycopg.connect(options.stores[store])
