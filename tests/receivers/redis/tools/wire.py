"""Direct calls to core.lua through plain redis-py, bypassing the receiver."""

import base64
import contextlib
import os
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import redis

from zkfence_receivers import RedisReceiver
from zkfence_receivers._redis._library import LIBRARY, RULE, SCRIPTS, Script
from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.words import Stamp

RESOURCE = "the-vector"
# A custom function that changes only the mark, used to test core.lua's handling of the "change" action.
OWN_CALL = """
define('own', {}, function(keys, argv)
  local after, answer = judge('change', keys, argv)
  if answer then
    return answer
  end
  return save(keys[1], with_reply(after, argv, argv[4])) or 'admitted'
end)
"""
OWN_SCRIPT = Script.of("own", RULE + OWN_CALL)
Fields = dict[str, Any]
Response = list[bytes | None]


def valkey() -> str:
    """Return the Valkey binary selected by scripts/current-servers.sh, or skip the test."""
    return os.environ.get("ZKFENCE_VALKEY_SERVER") or pytest.skip("needs Valkey: make test-current")


def sender(token: str | bytes, lock: str = "n/l", holder: str = "guid-a") -> bytes:
    token = token.encode() if isinstance(token, str) else token
    return b"%b %d %d %b %b" % (token, len(lock.encode()), len(holder.encode()), lock.encode(), holder.encode())


class Wire:
    """Raw client for one resource that calls either functions or scripts."""

    def __init__(self, client: redis.Redis, prefix: str, *, scripts: bool = False) -> None:
        self.client = client
        self.prefix = prefix
        self.scripts = scripts
        self.mark_key = f"{prefix}:{{{RESOURCE}}}:mark"
        self.data_key = f"{prefix}:{{{RESOURCE}}}:data"

    @property
    def store(self) -> RedisReceiver:
        return RedisReceiver(self.client, prefix=self.prefix, durability="asserted")

    def raw(self, action: str, keys: list[str], *words: str | bytes) -> Response:
        call = (
            partial(self.client.eval, (SCRIPTS | {"own": OWN_SCRIPT})[action].source)
            if self.scripts
            else partial(self.client.fcall, f"zkfence_1_{action}")
        )
        response = call(len(keys), *keys, *words)
        values = response if isinstance(response, list) else [response]
        assert all(value is None or isinstance(value, bytes) for value in values), "only bulk strings"
        return values

    def call(
        self,
        action: str = "write",
        *,
        mode: str = "write",
        sender: str | bytes = sender("7"),
        number: str = "1 " + "ab" * 32,
        payload: str = "new",
    ) -> Response:
        words = [mode, sender, number] + ([payload] if action in ("write", "own") else [])
        return self.raw(action, [self.mark_key, self.data_key], *words)

    def put_mark(self, mark: Fields) -> None:
        """Store a mark directly, in the format documented in core.lua."""
        reply = b"-" if mark["reply"] is None else b"+" + base64.b64decode(mark["reply"])
        written = {None: "-", mark["token"]: "="}.get(mark["written"], mark["written"])
        head = b"2 " + sender(mark["token"], mark["lock"], mark["holder"])
        self.client.set(self.mark_key, head + f" {mark['op']} {mark['digest'] or '-'} {written} ".encode() + reply)

    def contents(self) -> tuple[bytes | None, bytes | None]:
        return self.client.dump(self.mark_key), self.client.dump(self.data_key)


@contextlib.contextmanager
def serving(kind: str) -> Iterator[redis.Redis]:
    """Start a ``redis`` or ``valkey`` server with the library loaded, and yield a client."""
    with LocalRedis(executable=valkey() if kind == "valkey" else None) as server, server.client() as client:
        client.function_load(LIBRARY + OWN_CALL.encode())
        yield client


def number(op: int | None, digest: str) -> str:
    return "" if op is None else f"{op} {digest}"


def stamp_sender(stamp: Stamp) -> bytes:
    return sender(str(stamp.token), stamp.lock, stamp.holder)
