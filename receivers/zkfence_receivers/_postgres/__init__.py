"""PostgresReceiver: mark and data in PostgreSQL, judged and changed in one transaction that holds the mark's row.

``_protocol`` judges and carries out a request under the ``_lock`` of the mark's row, in the ``_steps`` that
``_connections`` executes, with the SQL of ``_schema``. ``_transaction`` is for the user's own SQL, ``_joined`` for
SQL through a session of SQLAlchemy's or Django's. ``_outbox`` is what an outbox needs. ``_settings`` looks whether a
server keeps what it acknowledges.
"""

from __future__ import annotations

try:
    import psycopg as _psycopg  # noqa: F401
    import psycopg_pool as _psycopg_pool  # noqa: F401
except ImportError as error:
    raise ImportError(
        "PostgresReceiver needs psycopg and psycopg_pool: pip install 'zkfence[postgres]' 'psycopg[binary]'"
    ) from error

from ._receiver import PostgresHandle, PostgresReceiver

__all__ = ["PostgresHandle", "PostgresReceiver"]
