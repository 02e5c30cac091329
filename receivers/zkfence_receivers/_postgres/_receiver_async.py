"""PostgresReceiver for asyncio."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any, Literal, TypeVar, overload

import psycopg

from .._delivery import BlockRequest
from .._durations import Duration
from .._open_blocks import OpenBlock
from .._orm import AsyncSession, Claim, Joined, async_orm_block, warning_of_orm_writes, watch_orms
from .._receiver import Reply, Request, Reset
from .._receiver_async import Handle, Receiver, turn_of
from .._telling import telling
from ..words import Action, Claimant, Mark, Stamp, Stamps, check_name
from ._connections_async import BorrowedConnection, Given, connections_of, drive
from ._joined_async import JoinedConnection
from ._lock import IsolationLevel, check_isolation_level
from ._protocol import Protocol
from ._schema import Tables
from ._settings import Durability, Settings
from ._steps import AsyncConnection, Steps, read_only_afterwards, status_of
from ._transaction import close_block, explain_error, join_block, open_block

T = TypeVar("T")
S = TypeVar("S", bound=AsyncSession)


class PostgresReceiver(Receiver):
    """The asyncio version of `zkfence_receivers.PostgresReceiver`.

    Accepts a ``psycopg_pool.AsyncConnectionPool``, a ``psycopg.AsyncConnection`` or a connection string. Tables,
    guarantees, parameters and errors are the same. Cancelling a request also cancels it on the server if it is still
    running.
    """

    def __init__(
        self,
        database: Given,
        *,
        schema: str = "zkfence",
        lock_timeout: Duration = 15.0,
        idle_timeout: Duration = 10.0,
        durability: Literal["verify", "asserted"] = "verify",
    ) -> None:
        self._connections = connections_of(database)
        self._protocol = Protocol(Tables(schema), Settings.of(lock_timeout, idle_timeout, durability))
        watch_orms()

    async def aclose(self) -> None:
        await self._connections.close()

    @property
    def durability(self) -> Durability:
        """See `zkfence_receivers.PostgresReceiver.durability`."""
        return self._protocol.settings.durability

    @staticmethod
    def migration(*, schema: str = "zkfence") -> str:
        """See `zkfence_receivers.PostgresReceiver.migration`."""
        return Tables(schema).migration()

    async def migrate(self) -> None:
        """See `zkfence_receivers.PostgresReceiver.migrate`."""
        await self._run(self._protocol.migrate())

    async def check(self) -> Durability:
        """See `zkfence_receivers.PostgresReceiver.check`."""
        await self._run(self._protocol.check())
        return self.durability

    async def claim(self, resource: str, grant: Claimant | Stamp) -> PostgresHandle:
        return PostgresHandle(self, resource, await self._take(Action.CLAIM, resource, grant))

    async def adopt(self, resource: str, grant: Claimant | Stamp) -> PostgresHandle:
        return PostgresHandle(self, resource, await self._take(Action.ADOPT, resource, grant))

    async def mark(self, resource: str) -> Mark | None:
        return await self._run(self._protocol.mark(check_name(resource, "resource")))

    async def size(self, resource: str) -> int | None:
        """See `zkfence_receivers.PostgresReceiver.size`."""
        return await self._run(self._protocol.size(check_name(resource, "resource")))

    async def perform(self, request: Request) -> Reply:
        return await self._run(self._protocol.perform(request))

    async def put_reset(self, reset: Reset) -> None:
        await self._run(self._protocol.put_reset(reset))

    async def _run(self, steps: Steps[T]) -> T:
        borrowed = BorrowedConnection(self._connections)
        try:
            return await drive(steps, borrowed.carry_out)
        finally:
            await borrowed.finish()

    @contextlib.asynccontextmanager
    async def _block(
        self, request: BlockRequest, isolation: IsolationLevel, joined: Joined | None = None
    ) -> AsyncGenerator[AsyncConnection, None]:
        runner: BorrowedConnection | JoinedConnection
        if joined is None:
            runner, opening = BorrowedConnection(self._connections), open_block(self._protocol, request, isolation)
        else:
            runner, opening = JoinedConnection(joined, self._connections), join_block(self._protocol, request, joined)
        try:
            block = await drive(opening, runner.carry_out)
            connection = await runner.get()
            opened = OpenBlock(request.resource, connection)
            try:
                with opened, warning_of_orm_writes(request.resource), read_only_afterwards(connection):
                    yield connection
            except Exception as error:
                if not opened.inherited:
                    await drive(explain_error(self._protocol, block, status_of(connection), error), runner.carry_out)
                raise
            opened.check_owner()
            await drive(close_block(self._protocol, block, status_of(connection)), runner.carry_out)
        finally:
            await runner.finish()


class PostgresHandle(Handle):
    """A claimed resource in PostgreSQL; see `zkfence_receivers.PostgresReceiver`."""

    _receiver: PostgresReceiver

    def __init__(self, receiver: Receiver, resource: str, stamps: Stamps) -> None:
        super().__init__(receiver, resource, stamps)
        watch_orms()
        self._claim = Claim(resource, stamps)

    @overload
    def transaction(
        self, *, isolation_level: IsolationLevel = "READ COMMITTED"
    ) -> contextlib.AbstractAsyncContextManager[psycopg.AsyncConnection[Any]]: ...
    @overload
    def transaction(self, session: S) -> contextlib.AbstractAsyncContextManager[S]: ...

    def transaction(
        self, session: AsyncSession | None = None, *, isolation_level: IsolationLevel = "READ COMMITTED"
    ) -> contextlib.AbstractAsyncContextManager[Any]:
        """Run your own SQL in a fenced transaction: ``async with handle.transaction() as conn:``.

        Works like the synchronous version, but yields a ``psycopg.AsyncConnection``, and ``session`` is a SQLAlchemy
        ``AsyncSession``. Cancellation rolls the transaction back. If the commit is already in progress, it may still
        succeed.
        """
        check_isolation_level(isolation_level, joined=session is not None)
        if session is None:
            return self._transaction(isolation_level)
        return async_orm_block(session, self._claim, partial(self._transaction, isolation_level))

    @contextlib.asynccontextmanager
    async def _transaction(
        self, isolation: IsolationLevel, joined: Joined | None = None
    ) -> AsyncGenerator[AsyncConnection, None]:
        self._stamps.check()
        async with turn_of(self._stamps):
            request = BlockRequest.of(self.resource, self._stamps)
            told = telling(self._receiver, self.resource, request.action, request.stamp)
            with told:
                async with self._receiver._block(request, isolation, joined) as connection:
                    yield connection
