"""ORM integration: ``transaction(session)`` for SQLAlchemy and Django on every database (``docs/orm.md``).

A database supplies a *fence*: a context manager on a driver connection that locks the mark on entry, and verifies and
commits on exit. This package contains everything that is specific to an ORM.

- ``_block``: the base class of the adapters.
- ``_dispatch``: selects the adapter and bridges to asyncio. It imports no ORM that the program has not imported.
- ``_sqlalchemy``, ``_django``: the adapters, which begin, commit and run hooks.
- ``_sqlalchemy_objects``, ``_django_objects``: check objects that were loaded before the block.
- ``_sqlalchemy_history``: records when and how an object was loaded.
- ``_sqlalchemy_compare``: compares an object with its row.
- ``_hooks``: turns the process-wide hooks off, and keeps their failures out of other code.
- ``_write_guard``: detects writes on other connections.
"""

from __future__ import annotations

from ._block import AUTOCOMMIT, WRONG_DRIVER, Joined
from ._dispatch import (
    AsyncSqlAlchemySession,
    DjangoConnection,
    SqlAlchemySession,
    async_block_of,
    async_driver_connection,
    async_orm_block,
    driver_connection,
    orm_block,
    orm_write_guard,
    watch_orms,
)

__all__ = [
    "AUTOCOMMIT",
    "WRONG_DRIVER",
    "AsyncSqlAlchemySession",
    "DjangoConnection",
    "Joined",
    "SqlAlchemySession",
    "async_block_of",
    "async_driver_connection",
    "async_orm_block",
    "driver_connection",
    "orm_block",
    "orm_write_guard",
    "watch_orms",
]
