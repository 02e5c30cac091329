"""Runs the protocol's steps on an ORM's connection."""

from __future__ import annotations

import contextlib

import psycopg

from .._sql._orm import Joined
from ._connections import BorrowedConnection, ConnectionSource, SingleConnection, detect_disconnect, send
from ._sessions import READ_ONLY
from ._settings import PostgresSettings
from ._steps import Commit, Connection, Reconnect, Restart, Result, Send, Step, check_driver, is_lost


class JoinedConnection:
    """Runs steps on an ORM's connection until its transaction ends, and then on the receiver's connections."""

    def __init__(self, joined: Joined, connections: ConnectionSource, settings: PostgresSettings) -> None:
        check_driver(joined.connection, psycopg.Connection)
        self._joined = joined
        self._settings = settings
        self._connection: Connection = joined.connection
        self._own = BorrowedConnection(connections)
        self._ended = False

    def get(self) -> Connection:
        return self._connection

    def lend(self, connection: Connection) -> Connection:
        return connection

    def execute(self, step: Step) -> list[Result]:
        if isinstance(step, Reconnect):
            self._ended = True
            if step.same_database:
                self._own.finish()
                self._own = BorrowedConnection(SingleConnection(self._connection, self._settings))
        if self._ended or (isinstance(step, Send) and step.autocommit):
            return self._own.execute(step)
        with detect_disconnect(self._connection):
            match step:
                case Send():
                    return send(self._connection, step)
                case Commit():
                    results = send(self._connection, step.send(commit=self._joined.commits))
                    self._ended = True
                    return results
                case Restart():
                    self._connection.rollback()
                    return []
                case _:
                    self._roll_back()
                    return []

    def finish(self) -> None:
        """Roll back uncommitted changes, unless the block is nested in an outer transaction."""
        if self._joined.commits and not self._ended:
            self._roll_back()
        self._joined.lost = is_lost(self._connection) or (self._joined.commits and self._connection in READ_ONLY)
        READ_ONLY.discard(self._connection)
        self._own.finish()

    def _roll_back(self) -> None:
        self._ended = True
        with contextlib.suppress(psycopg.Error):  # the server rolls back if the connection is broken
            self._connection.rollback()
