"""Which of Redis' commands may be in a fenced pipeline, where their keys are, and which of them cannot fail.

`COMMANDS` has to follow Redis' releases: what it does not have is refused, so a new command is missing until it is
there. To add one, look at ``COMMAND INFO name`` on a server that has it, and put its name into the line for its key's
type and for what it writes, or make a new line where its keys are elsewhere. Give it patterns of arguments only if it
surely cannot fail with them; without any it is right too, and dearer, because it is kept what the pipeline would have
to undo. Leave out what waits, what finds its keys by itself, and what leaves the database. Then give it a step in
``ALL_KINDS`` of test_pipeline.py, which compares it with redis-py's own pipeline. A command that changes part of a
collection also needs an entry in ``INVERSES`` of undo.lua; otherwise the whole key is copied.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Literal

from ._msgpack import pack_text

Arguments = Sequence[bytes]  # what follows the command's name

INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,17}")
_LETTERS: Final = {
    "i": INTEGER,
    "f": re.compile(rb"[-+]?[0-9]{1,20}(\.[0-9]{1,30})?([eE][-+]?[0-9]{1,2})?"),
    "t": re.compile(rb"0|-?[1-9][0-9]{0,14}"),  # no overflow, neither in seconds nor in milliseconds
    "p": re.compile(rb"[1-9][0-9]{0,14}"),
    "N": re.compile(rb"NX"),
    "X": re.compile(rb"XX"),
    "K": re.compile(rb"KEEPTTL"),
    "E": re.compile(rb"EX"),
    "P": re.compile(rb"PX"),
}


class ArgumentPattern:
    """One letter for each argument, those in brackets at the end once or more: ``v[fv]`` for ``ZADD key score member``.

    v: anything, i: an integer, f: a number, t: a time, p: a time above 0; capitals: words.
    """

    def __init__(self, text: str) -> None:
        head, _, group = text.removesuffix("]").partition("[")
        self._head, self._group = len(head), len(group)
        self._head_tests = [(i, _LETTERS[letter]) for i, letter in enumerate(head) if letter != "v"]
        self._group_tests = [(i, _LETTERS[letter]) for i, letter in enumerate(group) if letter != "v"]

    def fits(self, arguments: Arguments) -> bool:
        more = len(arguments) - self._head
        if more % self._group or not more if self._group else more:
            return False
        if self._head_tests and not all(test.fullmatch(arguments[i]) for i, test in self._head_tests):
            return False
        groups = arguments[self._head :]
        return not self._group_tests or all(
            all(map(test.fullmatch, groups[i :: self._group])) for i, test in self._group_tests
        )


Keys = Callable[[Arguments], Sequence[bytes]]
Writes = Literal["none", "first", "second", "all"]

NONE: Final = "none"  # the key is not there, as TYPE says
UNKNOWN: Final = "unknown"


@dataclass(frozen=True, slots=True)
class Command:
    """``kind``: the type that its key must have, if it is there, and has afterwards; ``None`` where any will do.

    ``after``: what the written keys are afterwards, where ``kind`` does not say it; ``None``: what they were.
    ``patterns``: of arguments with which it cannot fail on such a key, nor answer an integer above 2**53; none: it can
    always fail.
    """

    keys: Keys
    writes: Writes
    kind: str | None = None
    after: str | None = None
    patterns: tuple[ArgumentPattern, ...] = ()

    def written(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Those of its keys that it may change."""
        match self.writes:
            case "all":
                return keys
            case "none":
                return ()
            case "first":
                return keys[:1]
            case "second":
                return keys[1:2]

    def cannot_fail(self, arguments: Arguments) -> bool:
        """Where its key has the right type."""
        return any(pattern.fits(arguments) for pattern in self.patterns)


def _first(arguments: Arguments) -> Sequence[bytes]:
    return arguments[:1]


def _second(arguments: Arguments) -> Sequence[bytes]:
    return arguments[1:2]


def _two(arguments: Arguments) -> Sequence[bytes]:
    return arguments[:2]


def _every(arguments: Arguments) -> Sequence[bytes]:
    return arguments


def _every_other(arguments: Arguments) -> Sequence[bytes]:
    return arguments[::2]


def _from_second(arguments: Arguments) -> Sequence[bytes]:
    return arguments[1:]


def _counted(arguments: Arguments) -> Sequence[bytes]:
    return arguments[1 : 1 + _count(arguments[:1])]


def _one_and_counted(arguments: Arguments) -> Sequence[bytes]:
    return [*arguments[:1], *arguments[2 : 2 + _count(arguments[1:2])]]


def _count(arguments: Arguments) -> int:
    # The server says what is wrong with any other.
    return int(arguments[0]) if arguments and INTEGER.fullmatch(arguments[0]) else 0


def _of(
    kind: str | None, writes: Writes, words: str, keys: Keys = _first, after: str | None = None
) -> Iterable[tuple[str, Command]]:
    """``words``: names, each perhaps with a colon and its patterns."""
    for word in words.split():
        name, _, texts = word.partition(":")
        patterns = tuple(map(ArgumentPattern, texts.split("|"))) if texts else ()
        yield name, Command(keys, writes, kind, after, patterns)


COMMANDS: Final[dict[str, Command]] = dict(
    [
        # Any type.
        *_of(None, "all", "DEL:[v] UNLINK:[v]", _every, NONE),
        *_of(None, "none", "EXISTS:[v] TOUCH:[v]", _every),
        *_of(None, "none", "TYPE:v TTL PTTL EXPIRETIME PEXPIRETIME"),
        *_of(None, "first", "EXPIRE:vt PEXPIRE:vt EXPIREAT:vt PEXPIREAT:vt PERSIST:v"),
        *_of(None, "all", "RENAME RENAMENX", _two, UNKNOWN),
        *_of(None, "second", "COPY", _two, UNKNOWN),
        # Strings, bitmaps, HyperLogLogs.
        *_of(
            None,
            "first",
            "SET:vv|vvN|vvX|vvK|vvEp|vvEpN|vvEpX|vvPp|vvPpN|vvPpX SETEX:vpv PSETEX:vpv SETNX:vv",
            after=UNKNOWN,
        ),
        *_of("string", "none", "GET:v STRLEN:v GETRANGE:vii SUBSTR:vii GETBIT BITCOUNT BITPOS BITFIELD_RO"),
        *_of("string", "first", "APPEND SETRANGE GETSET:vv GETDEL GETEX INCR DECR INCRBY DECRBY INCRBYFLOAT"),
        *_of("string", "first", "SETBIT BITFIELD PFADD"),
        *_of(None, "none", "MGET:[v]", _every),
        *_of(None, "all", "MSET:[vv] MSETNX:[vv]", _every_other, UNKNOWN),
        *_of(None, "none", "LCS", _two),
        *_of(None, "first", "BITOP", _from_second, UNKNOWN),
        *_of(None, "all", "PFCOUNT", _every),  # it may store what it has counted
        *_of(None, "first", "PFMERGE", _every, UNKNOWN),
        # Hashes.
        *_of("hash", "none", "HGET:vv HMGET:v[v] HGETALL:v HEXISTS:vv HLEN:v HKEYS:v HVALS:v HSTRLEN:vv HRANDFIELD"),
        *_of("hash", "none", "HTTL HPTTL HEXPIRETIME HPEXPIRETIME"),
        *_of("hash", "first", "HSET:v[vv] HMSET:v[vv] HSETNX:vvv HDEL:v[v] HINCRBY HINCRBYFLOAT HGETDEL HGETEX HSETEX"),
        *_of("hash", "first", "HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT HPERSIST"),
        # Lists.
        *_of("list", "none", "LLEN:v LRANGE:vii LINDEX:vi LPOS"),
        *_of(
            "list",
            "first",
            "LPUSH:v[v] RPUSH:v[v] LPUSHX:v[v] RPUSHX:v[v] LPOP:v RPOP:v LREM:viv LTRIM:vii LSET LINSERT",
        ),
        *_of(None, "all", "LMOVE RPOPLPUSH", _two, UNKNOWN),
        *_of(None, "all", "LMPOP", _counted, UNKNOWN),
        # Sets.
        *_of("set", "none", "SCARD:v SISMEMBER:vv SMISMEMBER:v[v] SMEMBERS:v SRANDMEMBER"),
        *_of("set", "first", "SADD:v[v] SREM:v[v] SPOP"),
        *_of(None, "all", "SMOVE", _two, UNKNOWN),
        *_of(None, "none", "SDIFF SINTER SUNION", _every),
        *_of(None, "first", "SDIFFSTORE SINTERSTORE SUNIONSTORE", _every, UNKNOWN),
        *_of(None, "none", "SINTERCARD", _counted),
        # Sorted sets, geography.
        *_of("zset", "none", "ZCARD:v ZSCORE:vv ZMSCORE:v[v] ZRANGE:vii ZREVRANGE:vii ZCOUNT ZLEXCOUNT ZRANK ZREVRANK"),
        *_of("zset", "none", "ZRANGEBYSCORE ZREVRANGEBYSCORE ZRANGEBYLEX ZREVRANGEBYLEX ZRANDMEMBER"),
        *_of("zset", "none", "GEODIST GEOHASH GEOPOS GEOSEARCH"),
        *_of("zset", "first", "ZADD:v[fv] ZREM:v[v] ZINCRBY ZPOPMAX ZPOPMIN GEOADD"),
        *_of("zset", "first", "ZREMRANGEBYLEX ZREMRANGEBYRANK:vii ZREMRANGEBYSCORE"),
        *_of(None, "first", "ZRANGESTORE GEOSEARCHSTORE", _two, UNKNOWN),
        *_of(None, "none", "ZDIFF ZINTER ZUNION ZINTERCARD", _counted),
        *_of(None, "all", "ZMPOP", _counted, UNKNOWN),
        *_of(None, "first", "ZDIFFSTORE ZINTERSTORE ZUNIONSTORE", _one_and_counted, UNKNOWN),
        # Streams.
        *_of("stream", "none", "XLEN:v XRANGE XREVRANGE XPENDING"),
        *_of("stream", "first", "XADD XDEL XTRIM XACK XCLAIM XAUTOCLAIM"),
        *_of("stream", "none", "XINFO", _second),
        *_of("stream", "first", "XGROUP", _second),
    ]
)

_DATABASE: Final = b"DB"
_WIDE: Final = re.compile(rb"[uU](5[4-9]|6[0-9])|[iI](5[5-9]|6[0-9])")


@dataclass(frozen=True, slots=True)
class NamedCommand:
    """A command by its name as redis-py has it: ``parser``, such as ``XGROUP CREATE``. ``words``: what of it is an
    argument. ``packed``: the server's name for it."""

    command: Command
    parser: str
    words: tuple[bytes, ...]
    packed: bytes
    check: Callable[[Arguments], str | None] | None


@lru_cache(maxsize=1024)
def find_command(name: str) -> NamedCommand | None:
    """``None`` for what may not be in a pipeline."""
    first, *words = name.upper().split() or [""]
    command = COMMANDS.get(first)
    if command is None:
        return None
    packed = pack_text(first.encode())
    return NamedCommand(command, name.upper(), tuple(word.encode() for word in words), packed, _CHECKS.get(first))


def _within_the_database(arguments: Arguments) -> str | None:
    if any(argument.upper() == _DATABASE for argument in arguments[2:]):
        return "the DB option is not allowed, because the mark protects only its own database"
    return None


def _narrow(arguments: Arguments) -> str | None:
    if any(map(_WIDE.fullmatch, arguments[1:])):
        return "Lua would round a result of more than 53 bits; use u53, i54 or a narrower type"
    return None


# What the table does not know of.
_CHECKS: Final = {"COPY": _within_the_database, "BITFIELD": _narrow, "BITFIELD_RO": _narrow}
