"""The parts of the health check that are specific to PostgreSQL."""

from __future__ import annotations

import os

import psycopg

from .._health import LOCK, RESOURCE
from .._sql._lost_responses import ConnectionLost, Unreachable
from ..words import Mark, Token
from ._errors import translate
from ._protocol import PostgresProtocol
from ._settings import KEEP_DURABLE
from ._steps import Send, Statement, Steps


def trial_commit(protocol: PostgresProtocol) -> Steps[None]:
    """Check that the server can commit a write. Like `trial_block`, and for the same reason, this leaves no row behind.

    The transaction inserts a mark, rolls back to a savepoint and commits. The insertion is still in the write-ahead
    log, so COMMIT waits for the disk and for synchronous standbys, as a worker's COMMIT does.
    """
    insert = protocol.tables.reserve(f"{RESOURCE}-{os.urandom(8).hex()}", Mark(Token(2**63 - 1), None, LOCK, ""))
    durable, save, undo = (each.encode() for each in (f"SELECT {KEEP_DURABLE}", "SAVEPOINT s", "ROLLBACK TO s"))
    try:
        yield Send((Statement(durable), Statement(save), insert, Statement(undo)), commit=True)
    except (psycopg.Error, ConnectionLost, Unreachable) as error:
        raise translate(RESOURCE, error) from error
