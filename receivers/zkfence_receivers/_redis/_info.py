"""What INFO and CONFIG GET report about a server: its version, mode, threads and settings."""

import re
from collections.abc import Mapping
from typing import Final

from redis.exceptions import ConnectionError

from ._errors import FOREIGN_RESPONSE, is_unknown_or_denied
from ._wire import CommandBatch, Steps, pack

Info = Mapping[str, str]
SELECTED: Final = "selected database"  # the field that `read_info` adds
_SIZE_SETTING: Final = "proto-max-bulk-len"
_EARLY_REPLIES_SINCE: Final = (8, 0)  # of Redis; every Valkey reports 7.2
_VALKEY_EARLY_REPLIES_SINCE: Final = (9, 1)
LIST_THREADS: Final = pack(b"INFO", b"cpu")  # Valkey 9.1 lists even idle threads there


def replies_early(info: Info) -> bool:
    """Return whether the server might acknowledge a change before it has synced it, despite ``appendfsync always``.

    With I/O threads, Redis 8 runs some commands after it has flushed the append-only file, and replies immediately.
    Valkey 9.1 can send a reply as soon as a thread has finished the previous one. Without INFO, it could be either.
    """
    return not version(info) or (info.get("aof_enabled") != "0" and (is_threaded_redis(info) or is_new_valkey(info)))


def is_before_redis_7(info: Info) -> bool:
    """A compatible server has a version field of its own, and reports an arbitrary ``redis_version``."""
    fields = {name for name in info if name.endswith("_version")} - {"gcc_version"}
    return fields == {"redis_version"} and () < version(info) < (7,)


def is_threaded_redis(info: Info) -> bool:
    return version(info) >= _EARLY_REPLIES_SINCE and info.get("io_threads_active") == "1"


def is_new_valkey(info: Info) -> bool:
    """Return whether this is Valkey 9.1 or newer, in which CONFIG SET can start I/O threads at any time."""
    return version(info, "valkey_version") >= _VALKEY_EARLY_REPLIES_SINCE


def lists_no_threads(response: object) -> bool:
    """Return whether ``response`` is one to `LIST_THREADS`, and shows a server without I/O threads."""
    return isinstance(response, bytes) and b"used_active_time_main_thread" in response and b"io_thread" not in response


def mode(info: Info) -> str:
    """Return the server's mode: ``standalone``, ``cluster`` or ``sentinel``, or ``?`` if INFO does not report it.

    Redis calls the field ``redis_mode``, and Valkey calls it ``server_mode``.
    """
    return info.get("redis_mode") or info.get("server_mode", "?")


def version(info: Info, name: str = "redis_version") -> tuple[int, ...]:
    """Return the major and minor Redis version that the server reports, or an empty tuple if unknown."""
    parts = info.get(name, "").split(".")[:2]
    return tuple(int(part) for part in parts) if all(part.isdigit() for part in parts) else ()


def read_info(*, pause: float = 0.0) -> Steps[Info]:
    """Wait ``pause`` seconds, then return the fields of INFO and the connection's database, if they are available."""
    response, client = yield CommandBatch(pack(b"INFO") + pack(b"CLIENT", b"INFO"), 2, pause=pause)
    info = {SELECTED: found[1]} if (found := re.search(r" db=(\d+) ", _text(client))) else {}
    if isinstance(response, Exception):
        if is_unknown_or_denied(response):  # managed services often deny or rename INFO
            return info
        raise response
    if "\n" not in _text(response):  # an interrupted request left its response unread on this connection
        raise ConnectionError(FOREIGN_RESPONSE)
    return info | dict(line.split(":", 1) for line in _text(response).splitlines() if ":" in line)


def read_max_value_size(default: int) -> Steps[int]:
    """Return the maximum size of a value in bytes, or ``default`` if CONFIG is unavailable."""
    [response] = yield CommandBatch(pack(b"CONFIG", b"GET", _SIZE_SETTING.encode()))
    return int(parse_config(response).get(_SIZE_SETTING) or default)


def parse_config(response: object) -> dict[str, str]:
    if isinstance(response, Exception):
        if is_unknown_or_denied(response):  # managed services often deny or rename CONFIG
            return {}
        raise response
    if isinstance(response, dict):  # RESP3 returns a map
        return {_text(name): _text(value) for name, value in response.items()}
    assert isinstance(response, list)
    return {_text(name): _text(value) for name, value in zip(response[::2], response[1::2], strict=True)}


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
