"""Arguments that people type wrong."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from difflib import get_close_matches
from functools import lru_cache
from typing import Final

_WAITING: Final = "pass the timeout to lock.acquire(timeout=5)"
_LASTING: Final = "a lock is held until it is released or its session expires: zkfence.connect(session_timeout=10)"
_PERMITS: Final = "to allow several holders, use FencedSemaphore(…, permits=3)"

# What the locks of kazoo, redis-py, etcd and the standard library are given, and what it is here.
OF_OTHER_LOCKS: Final = {
    "timeout": _WAITING,
    "blocking_timeout": _WAITING,
    "blocking": "use lock.acquire() to wait, or lock.try_acquire() to return immediately",
    "lease": _LASTING,
    "ttl": _LASTING,
    "expire": _LASTING,
    "identifier": "describe the holder with info=",
    "max_leases": _PERMITS,
    "permits": _PERMITS,
    "value": _PERMITS,
}


def check_arguments(
    call: str, given: Iterable[str], known: Collection[str], elsewhere: Mapping[str, str] | None = None
) -> None:
    """Raise `TypeError` for a name that ``call`` does not know: with the one that was meant, or else with all.

    ``elsewhere``: what to do instead, for names that other libraries have.
    """
    for name in given:
        if name not in known:
            near = get_close_matches(name, known, 1)
            advice = f"did you mean {near[0]}=?" if near else f"valid arguments are {', '.join(sorted(known))}"
            raise TypeError(f"{call} has no argument {name}=: {(elsewhere or {}).get(name, advice)}")


@lru_cache(maxsize=64)
def arguments_of(function: Callable[..., object]) -> frozenset[str]:
    """The names that can be given to a function, without those of ``self``, ``*arguments`` and ``**options``."""
    several = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    parameters = inspect.signature(function).parameters.values()
    return frozenset(each.name for each in parameters if each.kind not in several and each.name != "self")
