"""The jobs on accounts, through SQLAlchemy, Django and asyncio. The unfenced side uses the same interface."""

import asyncio
from abc import abstractmethod
from typing import Any

import django
import psycopg
from django.conf import settings
from django.db import connection, models, transaction
from kazoo.client import KazooClient
from kazoo.recipe.lock import Lock
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import BigInteger, create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import zkfence
import zkfence.aio
from zkfence_receivers import aio

from ._stores import Job, MariaDBAccounts, PostgresAccounts, _Accounts


class _SqlAlchemy(_Accounts):
    sides = ("fenced", "kazoo")
    _dialect: str

    def _model(self, table: str) -> Any:
        class Base(DeclarativeBase):
            pass

        class Account(Base):
            __tablename__ = table
            id, amount = mapped_column(BigInteger, primary_key=True), mapped_column(BigInteger)

        return Account

    def _setup(self, table: str) -> tuple[Any, Session]:
        return self._model(table), Session(create_engine(f"{self._dialect}://", creator=self._connect))

    def _increment(self, session: Session, account: Any, key: int) -> None:
        session.get_one(account, key).amount += 1

    def fenced(self, zk: zkfence.Client) -> Job:
        (account, session), store = self._setup("fenced"), self._receiver()

        def job() -> None:
            name = f"row-{(key := self._key())}"
            with zkfence.FencedLock(zk, name) as grant, store.transaction(name, grant, session):
                self._increment(session, account, key)

        return job

    def kazoo(self, zk: KazooClient) -> Job:
        account, session = self._setup("kazoo")

        def job() -> None:
            with Lock(zk, f"/kazoo/row-{(key := self._key())}"), session.begin():
                self._increment(session, account, key)

        return job


class PostgresSqlAlchemy(_SqlAlchemy, PostgresAccounts):
    _dialect = "postgresql+psycopg"


class MariaDBSqlAlchemy(_SqlAlchemy, MariaDBAccounts):
    _dialect = "mysql+pymysql"


class LargePostgresSqlAlchemy(PostgresSqlAlchemy):
    def _increment(self, session: Session, account: Any, key: int) -> None:
        {each.id: each for each in session.query(account)}[key].amount += 1


class AsyncpgSqlAlchemy(PostgresSqlAlchemy):
    """kazoo's lock blocks, so the unfenced side acquires and releases it in a thread."""

    def _session(self) -> AsyncSession:
        found: Any = conninfo_to_dict(self.address)
        found["database"] = found.pop("dbname")
        place = {name: found.get(name) for name in ("host", "port", "user", "password", "database")}
        return AsyncSession(create_async_engine("postgresql+asyncpg://", connect_args=place))

    def fenced(self, zk: zkfence.Client) -> Job:
        loop, store = asyncio.new_event_loop(), aio.PostgresReceiver(self.address)
        account, session = self._model("fenced"), self._session()

        async def job() -> None:
            name = f"row-{(key := self._key())}"
            async with zkfence.aio.FencedLock(zk, name) as grant, store.transaction(name, grant, session):
                (await session.get_one(account, key)).amount += 1

        return lambda: loop.run_until_complete(job())

    def kazoo(self, zk: KazooClient) -> Job:
        loop, account, session = asyncio.new_event_loop(), self._model("kazoo"), self._session()

        async def job() -> None:
            lock: Any = Lock(zk, f"/kazoo/row-{(key := self._key())}")
            await asyncio.to_thread(lock.acquire)
            async with session.begin():
                (await session.get_one(account, key)).amount += 1
            await asyncio.to_thread(lock.release)

        return lambda: loop.run_until_complete(job())


class _Django(_Accounts):
    sides = ("fenced", "kazoo")

    @abstractmethod
    def _database(self) -> dict[str, Any]: ...

    def _load(self, accounts: Any, key: int) -> Any:
        return accounts.get(pk=key)

    def _work_on(self, table: str) -> Any:
        settings.configure(DATABASES={"default": self._database()})
        django.setup()

        class Account(models.Model):  # type: ignore[misc]
            id, amount = models.BigIntegerField(primary_key=True), models.IntegerField()

            class Meta:
                app_label, db_table = "benchmark", table

        def work(key: int) -> None:
            account = self._load(Account.objects, key)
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


class MariaDBDjango(_Django, MariaDBAccounts):
    def _database(self) -> dict[str, Any]:
        url = make_url(self.address)
        place = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host}
        return {"ENGINE": "django.db.backends.mysql", "PORT": url.port, **place}


class PostgresDjango(_Django, PostgresAccounts):
    def _database(self) -> dict[str, Any]:
        options = conninfo_to_dict(self.address)
        return {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}


class LargePostgresDjango(PostgresDjango):
    def _load(self, accounts: Any, key: int) -> Any:
        return accounts.in_bulk()[key]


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
