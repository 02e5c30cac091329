"""Registry of all receiver benchmarks."""

from __future__ import annotations

from typing import Final

from ._file import FileJobPair, FilePair, SidecarPair
from ._mysql import MySQLBulkPair, MySQLJobPair, MySQLPair, MySQLProtectedPair
from ._pair import Pair
from ._postgres import PostgresBulkPair, PostgresJobPair, PostgresPair, PostgresProtectedPair
from ._redis import RedisBatchPair, RedisJobPair, RedisPair, RedisPipelinedPair, RedisSaturatedPair
from ._s3 import S3Pair
from ._sqlite import SqliteJobPair, SqlitePair

PAIRS: Final[tuple[Pair, ...]] = (
    FilePair(),
    FileJobPair(),
    SidecarPair(),
    RedisPair(),
    RedisJobPair(),
    RedisBatchPair(),
    RedisPipelinedPair(),
    RedisSaturatedPair(),
    PostgresPair(),
    PostgresJobPair(),
    PostgresProtectedPair(),
    PostgresBulkPair(),
    MySQLPair(),
    MySQLJobPair(),
    MySQLProtectedPair(),
    MySQLBulkPair(),
    SqlitePair(),
    SqliteJobPair(),
    S3Pair(),
)


def pair_of(name: str) -> Pair:
    """Return the benchmark with the given name. Raise `KeyError` if there is none."""
    return {pair.name: pair for pair in PAIRS}[name]
