"""One asynchronous interface to the blocking and asyncio receivers, on each kind of connection source."""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import AsyncIterator, Callable
from typing import Any

import psycopg
import pytest
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from zkfence_receivers import PostgresReceiver, aio

from .bench import Bench


def each_client(*sources: str) -> Callable[[Any], Any]:
    """Run an ``async def`` test with both receivers for each source. Its ``kind`` argument is for `opened`."""

    def decorate(test: Any) -> Any:
        @pytest.mark.parametrize("kind", [f"{api}-{source}" for api in ("blocking", "asyncio") for source in sources])
        @functools.wraps(test)
        def run(**arguments: Any) -> None:
            asyncio.run(test(**arguments))

        return run

    return decorate


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@contextlib.asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    async with contextlib.AsyncExitStack() as stack:
        awaits = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if awaits else stack.enter_context(manager)


@contextlib.asynccontextmanager
async def opened(
    bench: Bench, kind: str, dsn: str | None = None, *, pool: Any = None, **options: Any
) -> AsyncIterator[Any]:
    blocking, dsn = kind.startswith("blocking"), dsn or bench.server.dsn
    source: Any = contextlib.nullcontext(dsn)
    if kind.endswith("pool"):
        source = pool or (ConnectionPool if blocking else AsyncConnectionPool)(dsn, min_size=3, open=False)
    elif kind.endswith("connection"):
        source = await done((psycopg.Connection if blocking else psycopg.AsyncConnection).connect(dsn))
    receiver = PostgresReceiver if blocking else aio.PostgresReceiver
    async with entered(source) as database, entered(receiver(database, schema=bench.schema, **options)) as store:
        if kind.endswith("pool"):
            await done(database.wait())
        yield store


async def add(bench: Bench, on: Any, number: int) -> None:
    await done(on.execute(bench.qualify("INSERT INTO {}.rows VALUES (%s)"), [number]))


async def value_of(connection: Any, query: str) -> Any:
    [value] = await done((await done(connection.execute(query))).fetchone())
    return value
