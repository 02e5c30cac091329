"""Fork hooks that stop a child process from using its parent's connections and locks."""

from __future__ import annotations

import os
import weakref
from typing import Final, Protocol


class ForkAware(Protocol):
    def reset_after_fork(self) -> None:
        """Drop inherited state in the forked child. Do not close connections, because the parent still uses them."""


_instances: Final[weakref.WeakSet[ForkAware]] = weakref.WeakSet()


def register_fork_hook(instance: ForkAware) -> None:
    """Call ``instance.reset_after_fork()`` in every forked child. Only a weak reference is kept."""
    _instances.add(instance)


def _after_fork_in_child() -> None:
    for instance in list(_instances):
        instance.reset_after_fork()


os.register_at_fork(after_in_child=_after_fork_in_child)
