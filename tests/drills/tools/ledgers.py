"""The bank's data in each kind of store: the balances, and a journal with an entry for each committed transfer."""

import json
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import psycopg
import pymysql
import redis

import zkfence
from zkfence_receivers import MySQLReceiver, Outbox, PostgresReceiver, Stamp, open_receiver

PREFIX: Final = "order-"  # as in the documented commands
ACCOUNTS: Final = tuple(f"{PREFIX}{number}" for number in range(32))
OPENING_BALANCE: Final = 1000


class Transfer(NamedTuple):
    began: int  # the bank's tick, which also identifies the transfer
    source: str
    target: str
    amount: int

    @property
    def changes(self) -> dict[str, int]:
        return {self.source: -self.amount, self.target: self.amount}


class SqlLedger:
    """Accounts in a protected table. The journal is the outbox."""

    _MARKS: str
    _OUTBOX: str

    def __init__(self, url: str) -> None:
        self.url = url

    def open(self) -> Any:
        raise NotImplementedError

    def connect(self) -> Any:
        raise NotImplementedError

    def migrate(self) -> None:
        raise NotImplementedError

    def sql(self, statement: str) -> list[Any]:
        with closing(self.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    def create(self) -> None:
        self.migrate()
        self.create_table()
        self.fill()
        self.protect()

    def create_table(self) -> None:
        self.sql("CREATE TABLE accounts (id integer PRIMARY KEY, balance integer)")

    def fill(self) -> None:
        self.sql("INSERT INTO accounts VALUES " + ", ".join(f"({_id(each)}, {OPENING_BALANCE})" for each in ACCOUNTS))

    def protect(self) -> None:
        with self.open() as store:
            store.protect("accounts", resource=PREFIX + "{id}")

    def apply(self, store: Any, grants: Mapping[str, zkfence.Grant], transfer: Transfer) -> None:
        with store.transaction(grants) as connection, connection.cursor() as cursor:
            # Read without row locks, so that only zkfence prevents a lost update.
            cursor.execute("SELECT id, balance FROM accounts")
            balances = dict(cursor.fetchall())
            for account, change in transfer.changes.items():
                new = balances[_id(account)] + change
                cursor.execute("UPDATE accounts SET balance = %s WHERE id = %s", [new, _id(account)])
            Outbox(store).add(connection, transfer.source, json.dumps(transfer).encode())

    def overwrite(self, store: Any, account: str, stamp: Stamp) -> None:
        with store.transaction(account, stamp) as connection, connection.cursor() as cursor:
            cursor.execute("UPDATE accounts SET balance = 0 WHERE id = %s", [_id(account)])

    def balances(self) -> dict[str, int]:
        return {f"{PREFIX}{number}": balance for number, balance in self.sql("SELECT id, balance FROM accounts")}

    def journal(self) -> list[Transfer]:
        """Return the transfers in the order in which a relay would deliver them."""
        rows = self.sql(f"SELECT body FROM {self._OUTBOX} WHERE resource LIKE '{PREFIX}%' ORDER BY id")
        return [Transfer(*json.loads(body)) for (body,) in rows]

    def marked(self) -> set[str]:
        names = (name if isinstance(name, str) else name.decode() for (name,) in self.sql(self._MARKS))
        return {name for name in names if name.startswith(PREFIX)}

    def retire(self, zk: zkfence.Client, store: Any) -> int:
        return zkfence.retire_marks(zk, store, PREFIX).retired


class PostgresLedger(SqlLedger):
    _MARKS = "SELECT resource FROM zkfence.marks"
    _OUTBOX = "zkfence.outbox"

    def open(self) -> PostgresReceiver:
        return PostgresReceiver(self.url)

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.url, autocommit=True)

    def migrate(self) -> None:
        with self.open() as store:
            store.migrate()


class MySQLLedger(SqlLedger):
    _MARKS = "SELECT resource FROM zkfence_resources"
    _OUTBOX = "zkfence_outbox"

    def open(self) -> MySQLReceiver:
        return MySQLReceiver(self.url)

    def connect(self) -> pymysql.Connection[Any]:
        url = urlsplit(self.url)
        login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
        return pymysql.connect(**login, database=url.path[1:], ssl_disabled=True, autocommit=True)

    def migrate(self) -> None:
        with self.open() as store:
            store.migrate(routines=True)


class RedisLedger:
    """Accounts in a hash and the journal in a list, both changed by one pipeline. ``connect`` reaches the master."""

    def __init__(self, url: str, connect: Callable[[], redis.Redis]) -> None:
        self.url, self.connect = url, connect

    def open(self) -> Any:
        return open_receiver(self.url)

    def create(self) -> None:
        with self.connect() as client:
            client.hset("accounts", mapping=dict.fromkeys(ACCOUNTS, OPENING_BALANCE))

    def apply(self, store: Any, grants: Mapping[str, zkfence.Grant], transfer: Transfer) -> None:
        source, _ = (store.claim(account, grants[account]) for account in transfer.changes)
        with source.pipeline() as read:
            read.hmget("accounts", list(transfer.changes))
        with source.pipeline() as write:
            for (account, change), balance in zip(transfer.changes.items(), read.results[0], strict=True):
                write.hset("accounts", account, int(balance) + change)
            write.rpush("journal", json.dumps(transfer))

    def overwrite(self, store: Any, account: str, stamp: Stamp) -> None:
        store.apply_stamped(account, b"stale", stamp)

    def balances(self) -> dict[str, int]:
        with self.connect() as client:
            return {account.decode(): int(balance) for account, balance in client.hgetall("accounts").items()}

    def journal(self) -> list[Transfer]:
        with self.connect() as client:
            return [Transfer(*json.loads(entry)) for entry in client.lrange("journal", 0, -1)]

    def marked(self) -> set[str]:
        with self.connect() as client:
            return {account for account in ACCOUNTS if client.exists(f"zkfence:{{{account}}}:mark")}

    def retire(self, zk: zkfence.Client, store: Any) -> int:
        return zkfence.retire_marks(zk, store, PREFIX, all_upgraded=True).retired


Ledger = SqlLedger | RedisLedger


def _id(account: str) -> int:
    return int(account.removeprefix(PREFIX))
