"""The asyncio version of `_orm_connection`."""

from __future__ import annotations

import contextlib

import psycopg

from .._sql._orm import Joined
from ._connections import detect_disconnect
from ._connections_async import BorrowedConnection, ConnectionSource, SingleConnection, send
from ._sessions import READ_ONLY
from ._settings import PostgresSettings
from ._steps import AsyncConnection, Commit, Reconnect, Restart, Result, Send, Step, check_driver, is_lost


class JoinedConnection:
    def __init__(self, joined: Joined, connections: ConnectionSource, settings: PostgresSettings) -> None:
        check_driver(joined.connection, psycopg.AsyncConnection)
        self._joined = joined
        self._settings = settings
        self._connection: AsyncConnection = joined.connection
        self._own = BorrowedConnection(connections)
        self._ended = False

    async def get(self) -> AsyncConnection:
        return self._connection

    def lend(self, connection: AsyncConnection) -> AsyncConnection:
        return connection

    async def execute(self, step: Step) -> list[Result]:
        if isinstance(step, Reconnect):
            self._ended = True
            if step.same_database:
                await self._own.finish()
                self._own = BorrowedConnection(SingleConnection(self._connection, self._settings))
        if self._ended or (isinstance(step, Send) and step.autocommit):
            return await self._own.execute(step)
        with detect_disconnect(self._connection):
            match step:
                case Send():
                    return await send(self._connection, step)
                case Commit():
                    results = await send(self._connection, step.send(commit=self._joined.commits))
                    self._ended = True
                    return results
                case Restart():
                    await self._connection.rollback()
                    return []
                case _:
                    await self._roll_back()
                    return []

    async def finish(self) -> None:
        if self._joined.commits and not self._ended:
            await self._roll_back()
        self._joined.lost = is_lost(self._connection) or (self._joined.commits and self._connection in READ_ONLY)
        READ_ONLY.discard(self._connection)
        await self._own.finish()

    async def _roll_back(self) -> None:
        self._ended = True
        with contextlib.suppress(psycopg.Error):  # the server rolls back if the connection is broken
            await self._connection.rollback()
