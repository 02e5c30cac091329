"""A pipeline as one request, and its answer as redis-py's results."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final, cast

import redis

from ...words import Action, Stamp
from .._keys import AllowedKeys
from .._protocol import Change
from ._commands import NONE
from ._msgpack import Unpacked, pack_integer, pack_list, pack_text, unpack
from ._recorder import Encoder, RecordedCommand

_AS_BEFORE: Final = "as before"  # a key that the pipeline has not changed yet
_OWN: Final = 2  # the mark's and the data's keys are the first ones of the call
_EXACT: Final = frozenset({"INCR", "INCRBY", "DECR", "DECRBY", "HINCRBY"})
# What redis-py's pipelines take out of a command's options before they parse its reply.
_NO_OPTIONS: Final = frozenset({"keys", "NEVER_DECODE", "EMPTY_RESPONSE"})


@dataclass(frozen=True, slots=True)
class UniqueChange(Change):
    """A pipeline that is never a duplicate of another one, even with the same commands and number."""

    nonce: str = field(default_factory=lambda: secrets.token_hex(32))

    @property
    def digest(self) -> str:
        return self.nonce


def to_request(
    recorded: Sequence[RecordedCommand], allowed: AllowedKeys, undo_limit: int, stamp: Stamp, *, unique: bool = False
) -> Change:
    """All commands as one request; change.lua says what its payload is."""
    plan = _plan(recorded)
    keys = tuple(key for key in plan.keys if key != allowed.data)
    numbers = {allowed.data: pack_integer(_OWN)} | {key: pack_integer(_OWN + i) for i, key in enumerate(keys, 1)}
    payload = pack_list(
        [
            pack_integer(undo_limit),
            pack_list([each.packed for each in recorded]),
            pack_list([_expectation(each, numbers) for each in plan.expectations]),
            pack_list([numbers[key] for key in plan.endangered]),
            pack_integer(plan.risky + 1),
            *([_uses(recorded[: plan.risky + 1], numbers)] if plan.endangered else []),
        ]
    )
    names = tuple(each.parser for each in recorded)
    kind = UniqueChange if unique else Change
    return kind(allowed.resource, Action.CHANGE, stamp, payload, True, keys, names)


@dataclass(frozen=True, slots=True)
class Expectation:
    """The key that command ``command`` comes upon first: it must be absent or of type ``kind``, or it fails."""

    key: bytes
    kind: str
    command: int


@dataclass(frozen=True, slots=True)
class Plan:
    """What is needed so that all can be undone.

    ``risky``: the last command that may fail although the expectations are met. ``endangered``: the keys that those
    before it may change, and whose content has to be kept. So a pipeline of commands that cannot fail costs no more
    than its commands.
    """

    keys: Sequence[bytes]
    expectations: Sequence[Expectation]
    risky: int
    endangered: Sequence[bytes]


def _plan(pipeline: Sequence[RecordedCommand]) -> Plan:
    """Follow the keys' types through the commands, as far as they can be told without the server."""
    types: dict[bytes, str] = {}  # what a key is, if it is there
    keys: dict[bytes, None] = {}
    expectations: list[Expectation] = []
    risky = 0
    for number, recorded in enumerate(pipeline):
        cannot_fail, kind = recorded.cannot_fail, recorded.command.kind
        for key in recorded.keys:
            keys[key] = None
        if kind is not None:
            [key] = recorded.keys
            before = types.get(key, _AS_BEFORE)
            if before == _AS_BEFORE and cannot_fail:
                expectations.append(Expectation(key, kind, number))
            elif before not in (kind, NONE):
                cannot_fail = False
            types[key] = kind  # otherwise it has failed, and nothing comes after it
        elif recorded.command.after is not None:
            for key in recorded.written:
                types[key] = recorded.command.after
        if not cannot_fail:
            risky = number
    endangered = dict.fromkeys(key for recorded in pipeline[:risky] for key in recorded.written)
    return Plan(tuple(keys), expectations, risky, tuple(endangered))


def _expectation(expectation: Expectation, numbers: Mapping[bytes, bytes]) -> bytes:
    kind = pack_text(expectation.kind.encode())
    return pack_list([numbers[expectation.key], kind, pack_integer(expectation.command + 1)])


def _uses(recorded: Sequence[RecordedCommand], numbers: Mapping[bytes, bytes]) -> bytes:
    """Each command's keys and written keys. Nothing can fail after the last one, so its writes need no logging."""
    uses = [(each.keys, each.written) for each in recorded[:-1]] + [(recorded[-1].keys, ())]
    return pack_list([pack_list([pack_list([numbers[key] for key in keys]) for keys in use]) for use in uses])


def read_results(packed: bytes, recorded: Sequence[RecordedCommand], encoder: Encoder) -> list[Any]:
    """The replies as redis-py gives them with RESP2, whatever the connection speaks: a script's replies are RESP2's."""
    replies = cast(list[Unpacked], unpack(packed))
    return [_result(each, reply, encoder) for each, reply in zip(recorded, replies, strict=True)]


def _result(recorded: RecordedCommand, reply: Unpacked, encoder: Encoder) -> Any:
    if recorded.parser in _EXACT and isinstance(reply, bytes):
        return int(reply)
    decoded = decode_reply(reply, encoder)
    parse = _parsers().get(recorded.parser)
    if parse is None:
        return decoded
    options = recorded.options
    if not _NO_OPTIONS.isdisjoint(options):
        options = {name: value for name, value in options.items() if name not in _NO_OPTIONS}
    try:
        return parse(decoded, **options)
    except Exception:  # it is done: no error may say otherwise, and the reply is there
        return decoded


def decode_reply(reply: object, encoder: Encoder) -> Any:
    if isinstance(reply, dict):
        return {encoder.decode(key): decode_reply(value, encoder) for key, value in reply.items()}
    if isinstance(reply, list):
        return [decode_reply(item, encoder) for item in reply]
    return encoder.decode(reply)


@cache
def _parsers() -> Mapping[str, Callable[..., Any]]:
    with redis.Redis(protocol=2) as client:  # connects only when it is used
        return cast(Mapping[str, Callable[..., Any]], client.response_callbacks)
