"""The jobs, by the names that ``--only`` takes."""

from __future__ import annotations

from typing import Final

from . import _orms, _stores

STORES: Final[dict[str, type[_stores.Store]]] = {
    "redis": _stores.RedisReport,
    "files": _stores.FileReport,
    "gateway": _stores.GatewayReport,
    "s3": _stores.S3Report,
    "s3-large": _stores.LargeS3Report,
    "postgres": _stores.PostgresAccounts,
    "postgres-orders": _stores.PostgresOrders,
    "postgres-asyncio": _orms.AsyncPostgres,
    "postgres-sqlalchemy": _orms.PostgresSqlAlchemy,
    "mariadb": _stores.MariaDBAccounts,
    "mariadb-sqlalchemy": _orms.MariaDBSqlAlchemy,
    "mariadb-django": _orms.MariaDBDjango,
    "sqlite": _stores.SqliteAccounts,
}
