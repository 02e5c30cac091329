"""Administration: who is in which lock, taking one away, removing names. What ``zkfence locks`` runs.

No function here needs the lock object of anybody: a client and a name are enough.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from time import time
from typing import Final

from kazoo.client import KazooClient

from zkfence_receivers.words import Stamp, Token, check_name

from ._config import namespace_of
from ._contender import Contender
from ._core._contenders import is_stamp_current, list_contenders, list_holders, slots_of
from ._core._eviction import evict, holding_name
from ._core._layout import Layout
from ._core._lock_nodes import LockNodes, read_lock_nodes
from ._core._repair import list_locks, survey
from ._core._tidy import last_before, leave_date, remove_idle, without_date
from ._errors import LockError, RepairRefused
from ._lock import ask
from ._repair import audit, name_of
from ._session._session import Session

_READ_AT_ONCE: Final = 1000  # locks, between two reports of progress
_REMOVE_AT_ONCE: Final = 100  # a transaction for each
_NOW: Final = 2**63 - 1  # later than any transaction

Progress = Callable[[int, int], object]
"""Told how many locks of how many are done."""


@dataclass(frozen=True, slots=True)
class LockInUse:
    """A lock that somebody holds or waits for. A snapshot: ``holders`` is empty where it was changing hands."""

    lock_name: str
    holders: Sequence[Contender]
    waiting: int


@dataclass(frozen=True, slots=True)
class Overview:
    """``names`` is how many locks there are, in use or not, and ``denied`` how many of them may not be read."""

    names: int
    denied: int
    in_use: Sequence[LockInUse]


def overview(client: KazooClient, *, namespace: str | None = None, pattern: str = "*") -> Overview:
    """Who holds which lock, and how many wait for it; of the locks whose names fit the pattern (``report-*``).

    First comes the lock that keeps most others waiting, and of several the one that is held for longest.

    Raises `NotConnected` if ZooKeeper does not answer within the session timeout, `NamespaceDamaged`.
    """
    session, layout = _session_of(client), Layout(namespace_of(client, namespace))
    found = _read_locks(session, layout, pattern)
    lines = {name: lock.line for name, lock in found.items() if isinstance(lock, LockNodes)}
    slots = {path for name, line in lines.items() for path in slots_of(layout, name, line)}
    lines = {name: line for name, line in lines.items() if line and layout.lock(name) not in slots}
    holders = ask(session, list_holders, layout, lines)
    in_use = [LockInUse(name, holders[name], len(line) - len(holders[name])) for name, line in lines.items()]
    in_use.sort(key=lambda lock: (-lock.waiting, min((held_since(each) for each in lock.holders), default=time())))
    denied = sum(isinstance(lock, LockError) for lock in found.values())
    return Overview(len(found), denied, in_use)


def held_since(holder: Contender) -> float:
    """In seconds since 1970. One that has not written it down yet has held for no longer than it has contended."""
    return holder.since if holder.held_since is None else holder.held_since


def line_of(client: KazooClient, lock_name: str, *, namespace: str | None = None) -> Sequence[Contender]:
    """Who holds the lock and who waits for it, whatever its kind, in the order in which they are served.

    The name of a semaphore's slot, as in messages, stands for the semaphore. Raises `NotConnected`, `InvalidName`.
    """
    session, layout = _session_of(client), Layout(namespace_of(client, namespace))
    name = _name_in_use(session, layout, lock_name)
    return ask(session, list_contenders, layout, name)


def break_lock(client: KazooClient, lock_name: str, expect: Token, *, namespace: str | None = None) -> Contender:
    """Take the lock away from the one who holds it with the token ``expect``, and from nobody else.

    The next one in line is served at once. The former holder is told (`Grant.lost`), if it is awake; what it still
    writes is refused from the moment on at which the next one has claimed the resource.

    Returns the former holder. Raises `RepairRefused` where nobody holds with this token, `AccessDenied`,
    `NotConnected`, `InvalidName`.
    """
    session, layout = _session_of(client), Layout(namespace_of(client, namespace))
    name = _name_in_use(session, layout, lock_name)
    holder = holder_with(ask(session, list_contenders, layout, name), name, expect)
    ask(session, evict, layout, name, expect)
    audit("lock %r of namespace %s was revoked from %s", name, layout.namespace, holder.described)
    return holder


def is_current(client: KazooClient, stamp: Stamp, *, namespace: str | None = None) -> bool:
    """Return whether the sender of ``stamp`` held its lock at some point during this call.

    The check goes through a quorum, so it takes as long as a write and is not affected by a lagging server. It detects
    an expired lock even before the next holder has claimed the resource. It does not replace fencing, because ``True``
    may be out of date by the time you act on it. ``namespace`` defaults to the client's.

    Raises `NotConnected`, `AccessDenied`, or `InvalidStamp` if the stamp does not name a lock in this namespace.
    """
    if not isinstance(client, KazooClient):
        raise TypeError(f"client must be a KazooClient, as returned by zkfence.connect(), got {type(client).__name__}")
    if not isinstance(stamp, Stamp):
        raise TypeError(
            f"stamp must be a Stamp, such as Stamp.from_headers(request.headers), got {type(stamp).__name__}"
        )
    session = _session_of(client)
    return ask(session, is_stamp_current, Layout(namespace_of(client, namespace)), stamp)


def _name_in_use(session: Session, layout: Layout, lock_name: str) -> str:
    check_name(lock_name, "lock")
    return ask(session, holding_name, layout, lock_name)


def holder_with(line: Sequence[Contender], lock_name: str, expect: Token) -> Contender:
    """Raises `RepairRefused` where none of the line holds with this token."""
    holders = [each for each in line if each.holds]
    for each in holders:
        if each.token == expect:
            return each
    who = "; ".join(each.described for each in holders) or "none"
    raise RepairRefused(
        f"lock {lock_name!r} is not held with token {expect.dotted}, so nothing was changed. Current holders: {who}"
    )


# --- names that nobody uses -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class IdleLocks:
    """The locks of a namespace that nobody has used for a while: ``lock_names``, of ``names`` in all.

    ``last`` is the transaction since which nobody has. Of the ``undated`` nothing in ZooKeeper tells how long ago it
    was; the first one has been idle for longest.
    """

    namespace: str
    names: int
    lock_names: Sequence[str]
    last: int
    undated: Sequence[LockNodes]


@dataclass(frozen=True, slots=True)
class Tidied:
    """How many locks were ``removed``, and what ZooKeeper refuses, by the lock's name. Others are in use again."""

    removed: int
    refused: Mapping[str, LockError]


def _silent(done: int, total: int) -> None:
    pass


def find_idle(
    client: KazooClient,
    idle: float,
    *,
    namespace: str | None = None,
    pattern: str = "*",
    on_progress: Progress = _silent,
) -> IdleLocks:
    """Which locks nobody is in, nor was for ``idle`` seconds. Changes nothing.

    None is among them that was used since. One that was not may be missing the first time: see `tidy`. Raises
    `NotConnected`, `NamespaceDamaged`.
    """
    session, layout = _session_of(client), Layout(namespace_of(client, namespace))
    found = _read_locks(session, layout, on_progress=on_progress)
    locks = [lock for lock in found.values() if isinstance(lock, LockNodes)]
    last = last_before(time() - idle, locks) if idle > 0 else _NOW
    free = {name: lock for name, lock in found.items() if isinstance(lock, LockNodes) and lock.is_empty}
    free = {name: lock for name, lock in free.items() if fnmatchcase(name, pattern)}
    names = [name for name, lock in free.items() if lock.last_used <= last]
    undated = without_date(list(free.values()), locks) if idle > 0 else ()
    return IdleLocks(layout.namespace, len(found), names, last, undated)


def tidy(client: KazooClient, found: IdleLocks, *, on_progress: Progress = _silent) -> Tidied:
    """Remove what `find_idle` has found, but for locks that were used since. Workers may go on meanwhile.

    A removed lock comes back when somebody uses it, with higher tokens, and then uses up one of the namespace's 2**32
    epochs. Where the time of a last use is not known, this leaves a date in ZooKeeper, so that it is known next time.

    Raises `NotConnected`, `NamespaceDamaged`. It may be interrupted, and run again.
    """
    session, layout = _session_of(client), Layout(found.namespace)
    if found.undated:
        ask(session, leave_date, found.undated[0])
    names = {layout.lock(name): name for name in found.lock_names}
    paths = list(names)
    removed = 0
    refused: dict[str, LockError] = {}
    try:
        for start in range(0, len(paths), _REMOVE_AT_ONCE):
            some = paths[start : start + _REMOVE_AT_ONCE]
            told = ask(session, remove_idle, layout, some, found.last)
            refused |= {names[path]: error for path, error in told.items() if error is not None}
            removed += sum(error is None for error in told.values())
            on_progress(start + len(some), len(paths))
    finally:
        if removed:
            audit("namespace %s, unused locks removed: %d", layout.namespace, removed)
    return Tidied(removed, refused)


# --- asking -----------------------------------------------------------------------------------------------------


def _read_locks(
    session: Session, layout: Layout, pattern: str = "*", *, on_progress: Progress = _silent
) -> Mapping[str, LockNodes | Exception]:
    """By name; those whose names fit the pattern."""
    if ask(session, survey, layout) is None:
        return {}
    names = {path: name_of(path) for path in ask(session, list_locks, layout)}
    paths = [path for path, name in names.items() if fnmatchcase(name, pattern)]
    found: dict[str, LockNodes | Exception] = {}
    for start in range(0, len(paths), _READ_AT_ONCE):
        some = paths[start : start + _READ_AT_ONCE]
        locks = ask(session, read_lock_nodes, some)
        found |= {names[path]: lock for path, lock in locks.items()}
        on_progress(start + len(some), len(paths))
    return found


def _session_of(client: KazooClient) -> Session:
    session = Session.of(client)
    session.check_usable("")
    return session
