"""An in-memory receiver for tests, and the simplest implementation of the contract."""

import threading
from collections.abc import Iterator
from functools import partial

from ._listing import Listed
from ._receiver import Receiver
from ._request import ABSENT, EXISTED, Reply, Request
from ._reset import Reset
from .words import Action, Mark, ReceiverError, Token, Verdict, check_name, with_reply
from .words._admit import floor_of


class MemoryReceiver(Receiver):
    """Stores marks and data in memory, for tests. Everything is lost when the process exits."""

    def __init__(self) -> None:
        self._marks: dict[str, Mark] = {}
        self._data: dict[str, bytes] = {}
        self._floor_by_prefix: dict[str, Token] = {}
        self._lock = threading.Lock()
        self.resets: list[str] = []

    def mark(self, resource: str) -> Mark | None:
        return self._marks.get(check_name(resource, "resource"))

    def size(self, resource: str) -> int | None:
        data = self._data.get(check_name(resource, "resource"))
        return None if data is None else len(data)

    def perform(self, request: Request) -> Reply:
        with self._lock:
            data = self._data.get(request.resource)
            floor = floor_of(self._floor_by_prefix, request.stamp.lock)
            decision = request.judge(self._marks.get(request.resource), data_present=data is not None, floor=floor)
            mark = decision.mark
            if decision.verdict is Verdict.DUPLICATE:
                assert mark is not None
                return Reply(existed=mark.reply == EXISTED, duplicate=True)
            if request.action is Action.WRITE:
                self._data[request.resource] = request.payload
            elif request.action is Action.DELETE:
                self._data.pop(request.resource, None)
                assert mark is not None
                mark = with_reply(mark, request.stamp, ABSENT if data is None else EXISTED)
            if mark is not None:
                self._marks[request.resource] = mark
            return Reply(data=data if request.action is Action.READ else None, existed=data is not None)

    def put_reset(self, reset: Reset) -> None:
        with self._lock:
            if self._marks.get(reset.resource) != reset.before:
                raise ReceiverError(
                    reset.resource, f"{reset.resource!r}: the mark was changed concurrently; read it again"
                )
            self._marks[reset.resource] = reset.after
            self.resets.append(reset.to_json())

    def _list_pages(self, prefix: str) -> Iterator[list[Listed]]:
        with self._lock:
            names = list(self._marks)
        yield [Listed(name, partial(self._marks.get, name)) for name in names]

    def _check_retirement(self, *, all_upgraded: bool) -> None:
        pass

    def _floors(self) -> dict[str, Token]:
        return self._floor_by_prefix.copy()

    def _raise_floor(self, prefix: str, floor: Token, *, all_upgraded: bool) -> Token:
        with self._lock:
            floor = self._floor_by_prefix[prefix] = max(floor, self._floor_by_prefix.get(prefix, floor))
        return floor

    def _retire(self, prefix: str) -> Iterator[int]:
        with self._lock:
            retired = self._retirable(prefix, self._floor_by_prefix.get(prefix, 0))
            for resource in retired:
                del self._marks[resource]
        yield len(retired)

    def _count_retirable(self, prefix: str, floor: Token) -> int:
        with self._lock:
            return len(self._retirable(prefix, floor))

    def _retirable(self, prefix: str, floor: int) -> list[str]:
        return [
            resource
            for resource, mark in self._marks.items()
            if mark.lock.startswith(prefix) and mark.token < floor and resource not in self._data
        ]
