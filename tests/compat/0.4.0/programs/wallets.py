"""SQLAlchemy on psycopg2 and asyncpg, and a retried job. Usage: wallets.py DSN, with ZKFENCE_ZK set."""

import asyncio
import sys

import psycopg
import zkfence
import zkfence.aio
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import URL, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from zkfence_receivers import PostgresReceiver, RetryableError, aio, alembic_include_object

DEPOSIT = text("UPDATE wallets SET cents = cents + 100")
dsn, parts = sys.argv[1], conninfo_to_dict(sys.argv[1])


def url(driver):
    port = int(parts["port"])
    return URL.create(f"postgresql+{driver}", parts["user"], parts.get("password"), parts["host"], port, parts["dbname"])


async def deposit(zk):
    engine = create_async_engine(url("asyncpg"))
    async with aio.PostgresReceiver(dsn) as store, AsyncSession(engine) as session:
        async with zkfence.aio.FencedLock(zk, "wallet") as grant, store.transaction("wallet", grant, session=session):
            await session.execute(DEPOSIT)
    await engine.dispose()


with zkfence.connect() as zk, PostgresReceiver(dsn) as store, psycopg.connect(dsn, autocommit=True) as other:
    store.migrate()
    other.execute("CREATE TABLE wallets AS SELECT 0 AS cents")
    lock = zkfence.FencedLock(zk, "wallet")
    with lock as grant:
        late = grant.delegate()
    asyncio.run(deposit(zk))

    engine = create_engine(url("psycopg2"))
    with lock as grant, Session(engine) as session:
        for attempt in (late, grant):
            try:
                with store.transaction("wallet", attempt, session=session):
                    session.execute(DEPOSIT)
            except RetryableError as error:
                print(type(error).__name__)
                session.rollback()
    engine.dispose()
    print(*other.execute("SELECT cents FROM wallets").fetchone(), callable(alembic_include_object))
