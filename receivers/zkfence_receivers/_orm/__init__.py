"""``transaction(session)``: one contract for SQLAlchemy and Django on every database (``docs/orm.md``).

A database supplies a *fence*: a context manager on a driver connection that locks the mark on entry, and verifies and
commits on exit. Everything about the ORM is here. ``_block`` has the rule, and ``_sqlalchemy`` and ``_django`` adapt it
to each ORM. ``_guard`` catches writes through other connections. ``_sqlalchemy_objects`` and ``_django_objects`` catch
objects that were loaded too early. ``_entry`` picks the adapter, and imports no ORM that the program has not imported.
"""

from __future__ import annotations

from ._block import AUTOCOMMIT, OWN_LEVEL, WRONG_DRIVER, Claim, Joined
from ._entry import (
    AsyncSession,
    DjangoConnection,
    Session,
    async_orm_block,
    driver_connection,
    orm_block,
    warning_of_orm_writes,
    watch_orms,
)

__all__ = [
    "AUTOCOMMIT",
    "OWN_LEVEL",
    "WRONG_DRIVER",
    "AsyncSession",
    "Claim",
    "DjangoConnection",
    "Joined",
    "Session",
    "async_orm_block",
    "driver_connection",
    "orm_block",
    "warning_of_orm_writes",
    "watch_orms",
]
