"""Executes steps on an ORM's psycopg2 connection."""

from __future__ import annotations

from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.pq import TransactionStatus
from psycopg2 import BINARY, extensions  # type: ignore[import-untyped]

from .._sql._lost_responses import ConnectionLost
from ._drivers import converted_errors, query_of, status_of
from ._steps import Commit, Result, Send, Statement

# A type caster that returns values as unparsed bytes, as the protocol expects. The numbers are the OIDs of the types
# that the receiver's statements select, other than bytea: bool, name, bigint, integer, text and void.
_RAW: Final = extensions.new_type(
    (16, 19, 20, 23, 25, 2278), "RAW", lambda text, _: None if text is None else text.encode()
)


class Psycopg2:
    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def send(self, step: Send) -> list[Result]:
        with converted_errors(self._connection):
            if status_of(self._connection) is TransactionStatus.IDLE:
                # psycopg2 tracks the transaction itself, and does not notice a COMMIT that was sent as a statement.
                # Reset that state, or it would send no BEGIN.
                self._connection.rollback()
            return [self._execute(statement) for statement in step.statements]

    def commit(self, step: Commit) -> list[Result]:
        """Commit in a second round trip, because psycopg2 does not notice a COMMIT statement."""
        check = Commit(step.check + b", current_setting('synchronous_standby_names')")
        results, connection = self.send(check.send(commit=False)), self._connection
        earlier, connection.notices = connection.notices, []
        try:
            with converted_errors(connection):
                connection.commit()
        finally:
            notices, connection.notices = connection.notices, earlier
        for notice in notices:
            earlier.append(notice)
            # If the wait for a synchronous standby is cancelled, the server only warns, and reports the COMMIT as
            # successful. psycopg2 provides only the translated text of a notice, so recognize that warning by its form:
            # in every language, it has a second line, its DETAIL.
            is_warning = not notice.startswith(("NOTICE", "INFO", "LOG", "DEBUG"))
            if is_warning and "\n" in notice.rstrip() and results[0].rows[0][-1]:
                raise ConnectionLost(psycopg.OperationalError(notice))
        return results

    def rollback(self) -> None:
        with converted_errors(self._connection):
            self._connection.rollback()

    def conninfo(self) -> str:
        return make_conninfo(self._connection.dsn, password=self._connection.info.password or None)

    def _execute(self, statement: Statement) -> Result:
        """Bypass the user's cursor factory, adapters and type casters."""
        with extensions.cursor(self._connection) as cursor:
            for caster in (_RAW, BINARY):
                extensions.register_type(caster, cursor)
            cursor.execute(query_of(statement, _literal))
            rows = [] if cursor.description is None else cursor.fetchall()  # rows can have no columns
            return Result(
                [[None if each is None else bytes(each) for each in row] for row in rows], cursor.statusmessage
            )


def _literal(number: int, value: str | bytes | None) -> str:
    if isinstance(value, str):
        return "E'" + value.replace("\\", "\\\\").replace("'", "''") + "'"
    return "NULL" if value is None else f"pg_catalog.decode('{value.hex()}', 'hex')"
