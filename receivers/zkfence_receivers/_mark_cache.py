"""The marks that a receiver has seen last: a change may be sent in one step, on the condition that they still stand."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Final

from ._fork import tell_of_forks
from ._receiver import Request
from .words import Mark, Verdict, admit
from .words._stamp import is_numbered

_MOST_CACHED: Final = 1024


class MarkCache:
    """The last mark that was seen of each resource. Shared by threads.

    It may be old. The store is only asked whether it still is the mark, which saves a round trip where it is.
    """

    def __init__(self) -> None:
        self._marks: OrderedDict[str, Mark] = OrderedDict()
        self._lock = threading.Lock()
        tell_of_forks(self)

    def leave_to_parent(self) -> None:
        self._lock = threading.Lock()  # another thread of the parent may have it

    def expected(self, request: Request) -> tuple[Mark, Mark] | None:
        """The mark that a counted change should find, and the one that has to stand then; ``None`` where the last one
        that is known here is not its holder's."""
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
            if len(self._marks) > _MOST_CACHED:
                self._marks.popitem(last=False)

    def forget(self, resource: str) -> None:
        with self._lock:
            self._marks.pop(resource, None)
