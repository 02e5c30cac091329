"""Fork hooks that stop a child process from using its parent's connections, locks and threads.

`os.fork` runs them in the child immediately. A server that forks in C, as uWSGI does, skips Python's hooks, so code
must also call `notice_fork` before it uses or closes anything that a hook resets.

A hook must be idempotent, because it runs again if a signal handler interrupts it, and must not call `notice_fork`.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from typing import Final, Protocol


class ForkAware(Protocol):
    def reset_after_fork(self) -> None:
        """Drop inherited state in the forked child. Do not close connections, because the parent still uses them."""


_pid = os.getpid()  # the process that the registered state belongs to
_hooks: Final[list[Callable[[], None]]] = []
_instances: Final[weakref.WeakSet[ForkAware]] = weakref.WeakSet()
# One lock for each process id. A lock that another thread held during the fork would never be released in the child.
_guards: Final[dict[int, threading.RLock]] = {}


def after_fork(hook: Callable[[], None]) -> None:
    """Call ``hook`` in every forked child."""
    notice_fork()
    _hooks.append(hook)


def register_fork_hook(instance: ForkAware) -> None:
    """Call ``instance.reset_after_fork()`` in every forked child. Only a weak reference is kept."""
    # Handle an unnoticed fork first. If its hooks ran later, they would reset this instance, which is not inherited.
    notice_fork()
    _instances.add(instance)


def notice_fork() -> None:
    """Run the hooks if this process was forked and they have not run yet. Other threads wait until they have."""
    global _pid
    if _pid == (pid := os.getpid()):
        return
    with _guards.setdefault(pid, threading.RLock()):
        if _pid != pid:
            for hook in (*_hooks, *(instance.reset_after_fork for instance in _instances)):
                if _pid != pid:  # a finalizer or a signal handler may have made a nested call, which ran them all
                    hook()
            _pid = pid
        _guards.clear()


os.register_at_fork(after_in_child=notice_fork)
