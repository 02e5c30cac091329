"""The jobs on accounts, through SQLAlchemy, Django and asyncio. The unfenced side uses the same interface."""

from __future__ import annotations

import asyncio
from typing import Any

import django
import psycopg
from django.conf import settings
from django.db import connection, models, transaction
from kazoo.client import KazooClient
from kazoo.recipe.lock import Lock
from sqlalchemy import BigInteger, create_engine, make_url
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import zkfence
import zkfence.aio
from zkfence_receivers import aio

from ._stores import Job, MariaDBAccounts, PostgresAccounts, _Accounts


class _SqlAlchemy(_Accounts):
    sides = ("fenced", "kazoo")
    _dialect: str

    def _setup(self, table: str) -> tuple[Any, Session]:
        class Base(DeclarativeBase):
            pass

        class Account(Base):
            __tablename__ = table
            id, amount = mapped_column(BigInteger, primary_key=True), mapped_column(BigInteger)

        return Account, Session(create_engine(f"{self._dialect}://", creator=self._connect))

    def fenced(self, zk: zkfence.Client) -> Job:
        (account, session), store = self._setup("fenced"), self._receiver()

        def job() -> None:
            name = f"row-{(key := self._key())}"
            with zkfence.FencedLock(zk, name) as grant, store.transaction(name, grant, session):
                session.get_one(account, key).amount += 1

        return job

    def kazoo(self, zk: KazooClient) -> Job:
        account, session = self._setup("kazoo")

        def job() -> None:
            with Lock(zk, f"/kazoo/row-{(key := self._key())}"), session.begin():
                session.get_one(account, key).amount += 1

        return job


class PostgresSqlAlchemy(_SqlAlchemy, PostgresAccounts):
    _dialect = "postgresql+psycopg"


class MariaDBSqlAlchemy(_SqlAlchemy, MariaDBAccounts):
    _dialect = "mysql+pymysql"


class MariaDBDjango(MariaDBAccounts):
    sides = ("fenced", "kazoo")

    def _work_on(self, table: str) -> Any:
        url = make_url(self.address)
        place = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host}
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.mysql", "PORT": url.port, **place}})
        django.setup()

        class Account(models.Model):  # type: ignore[misc]
            id, amount = models.BigIntegerField(primary_key=True), models.IntegerField()

            class Meta:
                app_label, db_table = "benchmark", table

        def work(key: int) -> None:
            account = Account.objects.get(pk=key)
            account.amount += 1
            account.save()

        return work

    def fenced(self, zk: zkfence.Client) -> Job:
        work, store = self._work_on("fenced"), self._receiver()

        def job() -> None:
            name = f"row-{(key := self._key())}"
            with zkfence.FencedLock(zk, name) as grant, store.transaction(name, grant, connection):
                work(key)

        return job

    def kazoo(self, zk: KazooClient) -> Job:
        work = self._work_on("kazoo")

        def job() -> None:
            with Lock(zk, f"/kazoo/row-{(key := self._key())}"), transaction.atomic():
                work(key)

        return job


class AsyncPostgres(PostgresAccounts):
    """kazoo's lock blocks, so the unfenced side acquires and releases it in a thread."""

    sides = ("fenced", "kazoo")

    async def _update(self, database: Any, table: str, key: int) -> None:
        cursor = await database.execute(f"SELECT amount FROM {table} WHERE id = %s", [key])  # noqa: S608
        [amount] = await cursor.fetchone()
        await database.execute(f"UPDATE {table} SET amount = %s WHERE id = %s", [amount + 1, key])  # noqa: S608

    def fenced(self, zk: zkfence.Client) -> Job:
        loop, store = asyncio.new_event_loop(), aio.PostgresReceiver(self.address)

        async def job() -> None:
            name = f"row-{(key := self._key())}"
            async with zkfence.aio.FencedLock(zk, name) as grant, store.transaction(name, grant) as database:
                await self._update(database, "fenced", key)

        return lambda: loop.run_until_complete(job())

    def kazoo(self, zk: KazooClient) -> Job:
        loop = asyncio.new_event_loop()
        database = loop.run_until_complete(psycopg.AsyncConnection.connect(self.address))

        async def job() -> None:
            lock: Any = Lock(zk, f"/kazoo/row-{(key := self._key())}")
            await asyncio.to_thread(lock.acquire)
            await self._update(database, "kazoo", key)
            await database.commit()
            await asyncio.to_thread(lock.release)

        return lambda: loop.run_until_complete(job())
