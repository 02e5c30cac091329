"""Runs statements that need an exclusive lock while workers are active."""

from __future__ import annotations

import time
from typing import Final

import pymysql
from pymysql.cursors import Cursor

from ._connections import MySQLSession
from ._errors import is_lock_timeout, is_retryable

# The lock wait of each attempt, in fifteenths of lock_timeout. With the default of 15 seconds, these are seconds.
_WAITS: Final = (1, 1, 1, 2, 3)
_SET_WAIT: Final = "SET SESSION lock_wait_timeout = %s, innodb_lock_wait_timeout = %s"


def run_with_short_waits(session: MySQLSession, statement: str, *parameters: object) -> Cursor:
    """Run a statement that needs an exclusive lock and commits automatically, such as DDL.

    While it waits for an open block, all workers queue behind it, and the server cannot detect a deadlock between row
    locks and metadata locks. Each attempt therefore waits only briefly, and a pause then lets the workers continue.
    """
    timeout, waits = int(session.run("SELECT @@lock_wait_timeout").fetchall()[0][0]), list(_WAITS)
    while True:
        session.run(_SET_WAIT, *[max(1, waits.pop(0) * timeout // 15)] * 2)
        try:
            cursor = session.run(statement, *parameters)
        except pymysql.Error as error:
            # If this propagates, the short timeouts need no reset, because the pool closes the session.
            if not (waits and (is_lock_timeout(error) or is_retryable(error))):
                raise
            time.sleep(min(2, timeout / 8) if is_lock_timeout(error) else 0)
        else:
            session.run(_SET_WAIT, timeout, timeout)
            return cursor


def escaped(statement: str) -> str:
    """Escape SQL for `MySQLSession.run`, which applies % and str.format, and for the driver, which applies % again."""
    return statement.replace("%", "%%%%").replace("{", "{{").replace("}", "}}")
