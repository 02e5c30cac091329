"""Cache of recently seen marks, which lets a change be sent as a single conditional update."""

import threading
from collections import OrderedDict
from typing import Final

from .._request import Request
from .._shared._fork import notice_fork, register_fork_hook
from ..words import Mark, Verdict, admit
from ..words._stamp import is_numbered

_MAX_ENTRIES: Final = 1024


class MarkCache:
    """A thread-safe LRU cache of each resource's last known mark.

    Entries may be stale, so the update must be conditional on the cached mark. A hit saves one round trip.
    """

    def __init__(self) -> None:
        self._marks: OrderedDict[str, Mark] = OrderedDict()
        self._lock = threading.Lock()
        register_fork_hook(self)

    def reset_after_fork(self) -> None:
        self._lock = threading.Lock()  # a thread of the parent may have held it during the fork

    def expected(self, request: Request) -> tuple[Mark, Mark] | None:
        """Predict the marks before and after a numbered change, or return ``None`` if the cache cannot be used."""
        notice_fork()
        with self._lock:
            known = self._marks.get(request.resource)
        if known is None or known.token != request.stamp.token or not is_numbered(request.stamp):
            return None
        decision = admit(known, request.stamp, request.action, request.digest, data_present=True)
        if decision.verdict is not Verdict.ADMITTED or decision.mark is None:
            return None
        return known, decision.mark

    def put(self, resource: str, mark: Mark) -> None:
        with self._lock:
            self._marks[resource] = mark
            self._marks.move_to_end(resource)
            if len(self._marks) > _MAX_ENTRIES:
                self._marks.popitem(last=False)

    def forget(self, resource: str) -> None:
        notice_fork()
        with self._lock:
            self._marks.pop(resource, None)
