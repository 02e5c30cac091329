"""Listing the holders and waiters of a lock, and verifying that a grant is still held."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final

from zkfence_receivers.words import InvalidStamp, Mode, Stamp, Token

from .._contender import Contender
from ._kinds import EXCLUSIVE, READ, kind_of
from ._layout import Layout, contender_name, counter_path, dump, fields_of, load_namespace_id, slot_name
from ._lock_nodes import QueueEntry, read_lock_nodes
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

_HELD_SINCE: Final = "held"  # the key in a contender's node data


def list_contenders(layout: Layout, lock_name: str) -> Steps[Sequence[Contender]]:
    """Return the lock's holders and waiters in queue order."""
    queue = yield from read_queue([layout.lock(lock_name)])
    return (yield from _read_contenders(layout, {lock_name: queue}))[lock_name]


def list_holders(
    layout: Layout, queues: Mapping[str, Sequence[QueueEntry]]
) -> Steps[Mapping[str, Sequence[Contender]]]:
    """Return the holders of each lock, given its queue. The nodes of waiters are not read."""
    return (yield from _read_contenders(layout, {name: _holders_in(queue) for name, queue in queues.items()}))


def find_holder(layout: Layout, lock_name: str) -> Steps[Contender | None]:
    """Return the lock's first holder, or ``None`` if the lock is free. Later contenders are not read."""
    for entry in (yield from read_queue([layout.lock(lock_name)])):
        for holder in (yield from _read_contenders(layout, {lock_name: [entry]}))[lock_name]:
            return holder
    return None


def read_queue(lock_paths: Sequence[str]) -> Steps[Sequence[QueueEntry]]:
    found = yield from read_lock_nodes(lock_paths)
    return [entry for lock in found.values() if not isinstance(lock, NoNode) for entry in unwrap(lock).entries]


def slots_of(layout: Layout, lock_name: str, queue: Sequence[QueueEntry]) -> Sequence[str]:
    """Return the paths of a semaphore's slot locks, or an empty list for other lock types."""
    permits = max((kind_of(entry.prefix).permits for entry in queue), default=0)
    return [layout.lock(slot_name(lock_name, slot)) for slot in range(permits)]


def _holders_in(queue: Sequence[QueueEntry]) -> Sequence[QueueEntry]:
    holds = _holder_flags(entry.prefix for entry in queue)
    return [entry for entry, _ in zip(queue, takewhile(bool, holds), strict=False)]


def _holder_flags(prefixes: Iterable[str]) -> Iterator[bool]:
    """Yield whether each contender in a queue holds the lock, given their node name prefixes."""
    ahead: Counter[str] = Counter()  # the number of preceding contenders per prefix
    for prefix in prefixes:
        kind = kind_of(prefix)
        yield ahead.total() - sum(ahead[other] for other in kind.compatible) < kind.capacity
        ahead[prefix] += 1


def _read_contenders(
    layout: Layout, queues: Mapping[str, Sequence[QueueEntry]]
) -> Steps[Mapping[str, Sequence[Contender]]]:
    """Read the nodes in each queue and return them as `Contender` objects, skipping deleted ones."""
    nodes = yield from _read_nodes([entry.path for queue in queues.values() for entry in queue])
    slots = [path for lock_name, queue in queues.items() for path in slots_of(layout, lock_name, queue)]
    in_slots: dict[str, tuple[Token, dict[str, Any]]] = {}  # keyed by the acquisition's GUID
    if slots:
        slot_queue = yield from read_queue(slots)
        slot_nodes = yield from _read_nodes([entry.path for entry in slot_queue])
        for entry in slot_queue:
            if entry.path in slot_nodes:
                fields = fields_of(slot_nodes[entry.path].data)
                in_slots[_text(fields, "guid")] = entry.token, fields
    contenders = {}
    for lock_name, queue in queues.items():
        existing = [entry for entry in queue if entry.path in nodes]
        holds = _holder_flags(entry.prefix for entry in existing)
        contenders[lock_name] = [
            _contender(entry, nodes[entry.path], in_slots, holds=each)
            for entry, each in zip(existing, holds, strict=True)
        ]
    return contenders


def _contender(
    entry: QueueEntry, node: Node, in_slots: Mapping[str, tuple[Token, dict[str, Any]]], *, holds: bool
) -> Contender:
    kind = kind_of(entry.prefix)
    fields = fields_of(node.data)
    holder = _text(fields, "guid")
    pid = fields.get("pid")
    token: Token | None = entry.token
    held_since = _time(fields, _HELD_SINCE)
    if kind.permits:  # a semaphore's token comes from its slot, which waiters do not have yet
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
        path=entry.path,
        held_since=held_since if holds else None,
    )


def _read_nodes(paths: Sequence[str]) -> Steps[Mapping[str, Node]]:
    """Read the nodes at ``paths``, omitting those that no longer exist."""
    nodes = yield from read_many([Get(path) for path in paths])
    return {path: unwrap(node) for path, node in zip(paths, nodes, strict=True) if not isinstance(node, NoNode)}


def store_held_since(held: Sequence[tuple[str, int, float]]) -> Steps[None]:
    """Store the grant time in the nodes of up to 100 holders, given as ``(path, czxid, Unix time)``.

    Deleted nodes and rejected writes are skipped. Each write wakes the waiters that watch the node.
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


def verify_held(path: str, czxid: int, session_id: int, session: SessionView) -> Steps[bool]:
    """Return whether a grant's node still existed during this call. If so, no higher token was granted before then.

    Return ``False`` if the outcome is unknown. The request is not retried.

    The check is a quorum write, which a lagging or deposed server cannot commit. It cannot compare creation ids, so the
    node is read afterwards. A session's requests are ordered, so a matching id shows that the same node was checked.
    The session id is compared too, because a wiped ensemble may reissue a creation id.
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
    """Return whether the grant that issued ``stamp`` held its lock at some point during this call.

    Like `verify_held`, but identifies the node by the stamp's token and holder, and retries after a connection loss.
    Raises `InvalidStamp` if the stamp has another namespace or lacks a lock or holder, and `SessionLost`.
    """
    named = {"Fencing-Lock": stamp.lock, "Fencing-Holder": stamp.holder}
    if missing := [header for header, text in named.items() if not text]:
        raise InvalidStamp(
            f"the request has no {' and no '.join(missing)}, which lease validation requires: send all headers of the "
            "grant's stamp (`zkfence docs gateway`)"
        )
    namespace_id, _, lock_name = stamp.lock.partition("/")
    [namespace] = yield from read(Get(layout.namespace))
    # empty if an administrator created the node
    data = b"" if isinstance(namespace, NoNode) else unwrap(namespace).data
    if not data or load_namespace_id(layout.namespace, data) != namespace_id:
        raise InvalidStamp(
            f"lock {stamp.lock!r} of this stamp belongs to another ZooKeeper or namespace, not to {layout.namespace}"
        )
    counter = counter_path(layout.lock(lock_name), stamp.token.epoch)
    # A semaphore's token belongs to a slot, which is an exclusive lock. A downgraded writer is valid only for reads.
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
