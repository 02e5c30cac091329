"""Contender: one who holds a lock or waits for it, as its node tells; and who they all are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final

from zkfence_receivers.words import InvalidStamp, Mode, Stamp, Token

from .._contender import Contender
from ._kinds import EXCLUSIVE, READ, kind_of
from ._layout import Layout, contender_name, counter_path, dump, fields_of, load_namespace_id, slot_name
from ._lock_nodes import Place, read_lock_nodes
from ._operations import (
    Check,
    ConnectionLost,
    Get,
    Multi,
    Node,
    NoNode,
    SessionLost,
    SessionView,
    SetData,
    Steps,
    read,
    read_many,
    send,
    unwrap,
)

_HELD_SINCE: Final = "held"  # in a contender's data


def list_contenders(layout: Layout, lock_name: str) -> Steps[Sequence[Contender]]:
    """Everybody who holds the lock or waits for it, in the order in which they are served."""
    line = yield from read_line([layout.lock(lock_name)])
    return (yield from _told(layout, {lock_name: line}))[lock_name]


def list_holders(layout: Layout, lines: Mapping[str, Sequence[Place]]) -> Steps[Mapping[str, Sequence[Contender]]]:
    """Those who hold each lock, by its name, given its line. Of the others no more than their names is read."""
    return (yield from _told(layout, {name: _at_the_head(line) for name, line in lines.items()}))


def find_holder(layout: Layout, lock_name: str) -> Steps[Contender | None]:
    """The first one who holds the lock: the first in the line. Of the others no more than their names is read."""
    for place in (yield from read_line([layout.lock(lock_name)])):
        for holder in (yield from _told(layout, {lock_name: [place]}))[lock_name]:
            return holder
    return None


def read_line(lock_paths: Sequence[str]) -> Steps[Sequence[Place]]:
    """The places in all of these locks."""
    found = yield from read_lock_nodes(lock_paths)
    return [place for lock in found.values() if not isinstance(lock, NoNode) for place in unwrap(lock).line]


def slots_of(layout: Layout, lock_name: str, line: Sequence[Place]) -> Sequence[str]:
    """The paths of the slots' own locks, where these are a semaphore's contenders."""
    permits = max((kind_of(place.prefix).permits for place in line), default=0)
    return [layout.lock(slot_name(lock_name, slot)) for slot in range(permits)]


def _at_the_head(line: Sequence[Place]) -> Sequence[Place]:
    holds = _who_holds(place.prefix for place in line)
    return [place for place, _ in zip(line, takewhile(bool, holds), strict=False)]


def _who_holds(prefixes: Iterable[str]) -> Iterator[bool]:
    """Whether each one in a line does."""
    ahead: Counter[str] = Counter()  # so many of each prefix
    for prefix in prefixes:
        kind = kind_of(prefix)
        yield ahead.total() - sum(ahead[beside] for beside in kind.beside) < kind.places
        ahead[prefix] += 1


def _told(layout: Layout, lines: Mapping[str, Sequence[Place]]) -> Steps[Mapping[str, Sequence[Contender]]]:
    """Those of each line who are still there."""
    nodes = yield from _read_nodes([place.path for line in lines.values() for place in line])
    slots = [path for lock_name, line in lines.items() for path in slots_of(layout, lock_name, line)]
    in_slots: dict[str, tuple[Token, dict[str, Any]]] = {}  # by the GUID of the acquisition
    if slots:
        slot_line = yield from read_line(slots)
        slot_nodes = yield from _read_nodes([place.path for place in slot_line])
        for place in slot_line:
            if place.path in slot_nodes:
                fields = fields_of(slot_nodes[place.path].data)
                in_slots[_text(fields, "guid")] = place.token, fields
    told = {}
    for lock_name, line in lines.items():
        there = [place for place in line if place.path in nodes]
        holds = _who_holds(place.prefix for place in there)
        told[lock_name] = [
            _contender(place, nodes[place.path], in_slots, holds=each) for place, each in zip(there, holds, strict=True)
        ]
    return told


def _contender(
    place: Place, node: Node, in_slots: Mapping[str, tuple[Token, dict[str, Any]]], *, holds: bool
) -> Contender:
    kind = kind_of(place.prefix)
    fields = fields_of(node.data)
    holder = _text(fields, "guid")
    pid = fields.get("pid")
    token: Token | None = place.token
    held_since = _time(fields, _HELD_SINCE)
    if kind.permits:  # it contends for a slot only once there is one for it
        token, in_slot = in_slots.get(holder, (None, {}))
        held_since = _time(in_slot, "since")
    return Contender(
        holds=holds,
        token=token,
        holder=holder,
        mode=kind.mode.value,
        host=_text(fields, "host"),
        pid=pid if isinstance(pid, int) else 0,
        info=_text(fields, "info"),
        since=_time(fields, "since") or 0.0,
        session_id=node.stat.ephemeralOwner,
        path=place.path,
        held_since=held_since if holds else None,
    )


def _read_nodes(paths: Sequence[str]) -> Steps[Mapping[str, Node]]:
    """Those that are still there."""
    nodes = yield from read_many([Get(path) for path in paths])
    return {path: unwrap(node) for path, node in zip(paths, nodes, strict=True) if not isinstance(node, NoNode)}


def write_down(held: Sequence[tuple[str, int, float]]) -> Steps[None]:
    """Let up to a hundred holders' nodes tell since when they hold: their paths and creation ids, and seconds since
    1970. What is refused, or not there any more, stays as it is. Whoever waits behind one of them looks again.
    """
    while held:
        nodes = yield from read(*(Get(path) for path, _, _ in held))
        changes = {}
        for each, node in zip(held, nodes, strict=True):
            path, czxid, since = each
            if isinstance(node, Node) and node.stat.czxid == czxid and (fields := fields_of(node.data)):
                data = dump(**fields | {_HELD_SINCE: round(since, 3)})
                changes[each] = Multi((SetData(path, data, node.stat.version),))
        replies = yield from send(*changes.values())
        held = [
            each for each, result in zip(changes, replies.results, strict=True) if isinstance(result, ConnectionLost)
        ]


def _time(fields: dict[str, Any], name: str) -> float | None:
    value = fields.get(name)
    return value if isinstance(value, float | int) else None


def _text(fields: dict[str, Any], name: str) -> str:
    value = fields.get(name)
    return value if isinstance(value, str) else ""


def is_surely_held(path: str, czxid: int, session_id: int, session: SessionView) -> Steps[bool]:
    """Whether the node ``path`` of a grant was there at some moment after this began: so long, nobody else can have
    had a larger token. ``False`` where that is not certain. Asks once, and never again.

    The check is a quorum write: the leader commits it, and a server that lags or was deposed cannot. It knows nothing
    of creation ids, so the node is read behind it: a session is FIFO, so the read sees everything up to the check. The
    very node, then, was there when the check was committed, and not another one that was made at its path since. A
    wiped ensemble may issue a creation id again, but not to a session that it does not know.
    """
    replies = yield from send(Multi((Check(path),)), Get(path))
    checked, node = replies.results
    return (
        not isinstance(checked, Exception)
        and isinstance(node, Node)
        and node.stat.czxid == czxid
        and session.session_id == session_id
    )


def is_stamp_current(layout: Layout, stamp: Stamp) -> Steps[bool]:
    """Whether the grant that made ``stamp`` held its lock at some moment after this began: the node that its token
    names was there, and was its holder's. As `is_surely_held`, by what a stamp tells; without an answer it asks again.

    Raises `InvalidStamp` for one of another namespace, or without a lock or a holder, and `SessionLost`.
    """
    named = {"Fencing-Lock": stamp.lock, "Fencing-Holder": stamp.holder}
    if missing := [header for header, text in named.items() if not text]:
        raise InvalidStamp(
            f"the request has no {' and no '.join(missing)}, which lease validation requires: send all headers of the "
            "grant's stamp (`zkfence docs gateway`)"
        )
    namespace_id, _, lock_name = stamp.lock.partition("/")
    [namespace] = yield from read(Get(layout.namespace))
    data = b"" if isinstance(namespace, NoNode) else unwrap(namespace).data  # empty if created by an administrator
    if not data or load_namespace_id(layout.namespace, data) != namespace_id:
        raise InvalidStamp(
            f"lock {stamp.lock!r} of this stamp belongs to another ZooKeeper or namespace, not to {layout.namespace}"
        )
    counter = counter_path(layout.lock(lock_name), stamp.token.epoch)
    # A semaphore's token is that of a slot, an exclusive lock. A writer may have become a reader, and writes no more.
    for prefix in (EXCLUSIVE.prefix, READ.prefix) if stamp.mode is Mode.READ else (EXCLUSIVE.prefix,):
        path = f"{counter}/{contender_name(prefix, stamp.token.sequence)}"
        while True:
            checked, node = (yield from send(Multi((Check(path),)), Get(path))).results
            if isinstance(checked, SessionLost) or isinstance(node, SessionLost):
                raise SessionLost
            if not (isinstance(checked, ConnectionLost) or isinstance(node, ConnectionLost)):
                break
        if not (isinstance(checked, NoNode) or isinstance(node, NoNode)):
            unwrap(checked)
            return _text(fields_of(unwrap(node).data), "guid") == stamp.holder
    return False
