"""Distributed locks on ZooKeeper with fencing tokens.

A lock decides which worker should act, but cannot stop a paused worker that resumes after its session has expired. Only
the storage can reject that worker's writes. ``zkfence_receivers`` implements the storage side.

The implementation is in private modules:

- ``_lock``, ``_lock_async``, ``_lock_base``: locks for threads and asyncio, and their shared code.
- ``_grant``, ``_grant_async``, ``_grant_base``: grants. ``_grant_common`` is the part shared with etcd.
- ``_lock_set``, ``_lock_set_async``, ``_lock_set_base``: acquiring multiple locks.
- ``_leadership``, ``_leadership_async``, ``_leadership_base``: leader election.
- ``_connect``, ``_connect_async``: creating clients. ``_config`` reads their settings; ``_acl_text`` parses ACLs.
- ``_errors``: exceptions. ``_contender`` describes a holder or waiter; ``_arguments`` reports unknown arguments.
- ``_pending``: awaitables that also support ``async with``.
- ``_clock``: the clock for deadlines. ``_signals``: graceful shutdown.
- ``_logging``: the non-blocking logger, required in all code that can run while a lock is held.
- ``_admin``, ``_repair``: inspection, cleanup and repair for operators. ``_retire``: deleting old marks.
- ``_core``: the protocol without I/O. ``_session`` runs it over the ZooKeeper connection in ``_client``.
- ``_etcd``: the locks exported by ``etcd``.

``aio`` exports the asyncio API, and ``events`` and ``telemetry`` provide monitoring. ``cli`` is the command line,
``testing`` has test servers, and ``verify`` checks recorded histories.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from zkfence_receivers import _exports
from zkfence_receivers.words import InvalidName, InvalidStamp, InvalidToken, Mode, Stamp, Token, ZkfenceError

from ._contender import Contender
from ._errors import (
    AccessDenied,
    EpochExhausted,
    ForeignNode,
    ForkedError,
    GrantReleased,
    LockCancelled,
    LockError,
    LockLost,
    LockTimeout,
    MissingChroot,
    MixedKinds,
    NamespaceDamaged,
    NoAnswer,
    NotConnected,
    RepairRefused,
    TooManyLocks,
    WouldDeadlock,
    ZooKeeperFailed,
)

if TYPE_CHECKING:
    from . import aio as aio
    from ._admin import is_current
    from ._connect import Client, connect
    from ._grant import Grant
    from ._leadership import Leadership, Term
    from ._lock import FencedLock, FencedReadLock, FencedSemaphore, FencedWriteLock
    from ._lock_set import FencedLocks, Grants
    from ._retire import retire_marks
    from ._signals import exit_on_signals

__all__ = [
    "AccessDenied",
    "Client",
    "Contender",
    "EpochExhausted",
    "FencedLock",
    "FencedLocks",
    "FencedReadLock",
    "FencedSemaphore",
    "FencedWriteLock",
    "ForeignNode",
    "ForkedError",
    "Grant",
    "GrantReleased",
    "Grants",
    "InvalidName",
    "InvalidStamp",
    "InvalidToken",
    "Leadership",
    "LockCancelled",
    "LockError",
    "LockLost",
    "LockTimeout",
    "MissingChroot",
    "MixedKinds",
    "Mode",
    "NamespaceDamaged",
    "NoAnswer",
    "NotConnected",
    "RepairRefused",
    "Stamp",
    "Term",
    "Token",
    "TooManyLocks",
    "WouldDeadlock",
    "ZkfenceError",
    "ZooKeeperFailed",
    "connect",
    "exit_on_signals",
    "is_current",
    "retire_marks",
]

# What needs kazoo is imported when it is asked for: everybody's pytest loads zkfence's plugin, and must neither wait
# for kazoo nor have the ssl module imported before gevent could patch it.
_ON_KAZOO = {
    "Client": "._connect",
    "FencedLock": "._lock",
    "FencedLocks": "._lock_set",
    "FencedReadLock": "._lock",
    "FencedSemaphore": "._lock",
    "FencedWriteLock": "._lock",
    "Grant": "._grant",
    "Grants": "._lock_set",
    "Leadership": "._leadership",
    "Term": "._leadership",
    "connect": "._connect",
    "exit_on_signals": "._signals",
    "is_current": "._admin",
    "retire_marks": "._retire",
}

_exports.publish(__name__, __all__)


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> object:
    if name == "aio":
        return import_module(".aio", __name__)
    return _exports.import_later(__name__, _ON_KAZOO, name)
