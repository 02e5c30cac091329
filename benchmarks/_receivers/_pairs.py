"""Registry of all receiver benchmarks."""

from __future__ import annotations

from typing import Final

from ._file import FilePair, SidecarPair
from ._mysql import MySQLBulkPair, MySQLPair, MySQLProtectedPair
from ._pair import Pair
from ._postgres import PostgresBulkPair, PostgresPair, PostgresProtectedPair
from ._redis import RedisBatchPair, RedisPair, RedisPipelinedPair, RedisSaturatedPair
from ._s3 import S3Pair
from ._sqlite import SqlitePair

PAIRS: Final[tuple[Pair, ...]] = (
    FilePair(),
    SidecarPair(),
    RedisPair(),
    RedisBatchPair(),
    RedisPipelinedPair(),
    RedisSaturatedPair(),
    PostgresPair(),
    PostgresProtectedPair(),
    PostgresBulkPair(),
    MySQLPair(),
    MySQLProtectedPair(),
    MySQLBulkPair(),
    SqlitePair(),
    S3Pair(),
)


def pair_of(name: str) -> Pair:
    """Return the benchmark with the given name. Raise `KeyError` if there is none."""
    return {pair.name: pair for pair in PAIRS}[name]
