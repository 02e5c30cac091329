"""Tells apart the requests and tasks that use blocking locks on one thread.

A thread pool or an event loop runs other work on a thread while a lock that was acquired there is still held. Web
frameworks and asyncio give each request or task a copy of some `contextvars` context. Each hold is therefore recorded
in the context that acquires it, where only that context and its later copies can see it. One id per context would not
work: every request would inherit it from a parent context that had used a lock before.

The exception is a hold that the main thread acquires outside any event loop; see `_program_holds`.
"""

from __future__ import annotations

import math
import sys
import threading
from contextlib import suppress
from contextvars import ContextVar
from operator import call
from typing import Final, TypeAlias
from weakref import WeakSet, ref

SHARED_THREAD: Final = (
    "another request or task acquired it in this thread, and may need the thread to release it. In a thread pool, pass "
    "timeout= to wait for it; on an event loop, use zkfence.aio"
)

_References: TypeAlias = tuple[ref[object], ...]

# The holds that this context has acquired, as (recent, older). The references are weak, because a release may run in
# another context, which cannot change this variable. Each acquisition removes the dead references among the recent
# holds. A context may hold thousands of locks, so the older ones are checked only once there are `_MAX_RECENT` recent
# ones.
_holds: Final[ContextVar[tuple[_References, _References]]] = ContextVar("zkfence_holds", default=((), ()))
_MAX_RECENT: Final = 32
# The holds that the main thread acquired outside any event loop. They belong to the program as a whole, so every task
# on that thread counts as their holder. Recording them in `_holds` would hide them from a task whose context was copied
# before the acquisition, as with a reused asyncio.Runner, or an async test with a sync fixture.
_program_holds: Final[WeakSet[object]] = WeakSet()


def record_hold(hold: object) -> None:
    """Record ``hold`` for the current context, or for the whole program in the main thread outside an event loop."""
    if _is_main_program():
        _program_holds.add(hold)
        return
    recent, older = _holds.get()
    if len(recent) >= _MAX_RECENT:
        recent, older = (), tuple(filter(call, older + recent))
    _holds.set(((*filter(call, recent), ref(hold)), older))


def is_own(hold: object, owner: object) -> bool:
    """Return whether the calling request or task acquired ``hold``.

    ``owner`` is the caller's thread, task or greenlet, and is already known to be the one in which it was acquired.
    """
    if not isinstance(owner, threading.Thread):  # tasks and greenlets are not shared between requests
        return True
    # Without a running event loop, the main thread counts as one holder. It may have acquired the lock in another
    # context, for example inside an asyncio.run() that has since returned.
    if _is_main_program() or hold in _program_holds:
        return True
    return any(ref(hold) in holds for holds in _holds.get())


def may_queue(timeout: float | None) -> bool:
    """Return whether the caller may wait for another request or task that acquired the lock in this thread.

    The holder may need this thread to continue. An event loop certainly does. A pool usually has other threads, and the
    timeout ends the wait if it has none.
    """
    return timeout is not None and timeout < math.inf and not _is_loop_running()


def _is_main_program() -> bool:
    return threading.current_thread() is threading.main_thread() and not _is_loop_running()


def _is_loop_running() -> bool:
    if asyncio := sys.modules.get("asyncio"):  # slow to import, and no loop can run unless it is imported
        with suppress(RuntimeError):
            return bool(asyncio.get_running_loop())
    return False
