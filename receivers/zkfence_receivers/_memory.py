"""MemoryReceiver: the contract in its simplest form, for tests."""

from __future__ import annotations

import threading

from ._receiver import ABSENT, EXISTED, Receiver, Reply, Request, Reset
from .words import Action, Mark, ReceiverError, Verdict, check_name, with_reply


class MemoryReceiver(Receiver):
    """Stores marks and data in memory, for tests. Everything is lost when the process exits."""

    def __init__(self) -> None:
        self._marks: dict[str, Mark] = {}
        self._data: dict[str, bytes] = {}
        self._step = threading.Lock()
        self.resets: list[str] = []

    def mark(self, resource: str) -> Mark | None:
        return self._marks.get(check_name(resource, "resource"))

    def size(self, resource: str) -> int | None:
        data = self._data.get(check_name(resource, "resource"))
        return None if data is None else len(data)

    def perform(self, request: Request) -> Reply:
        with self._step:
            data = self._data.get(request.resource)
            decision = request.judge(self._marks.get(request.resource), data_present=data is not None)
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
        with self._step:
            if self._marks.get(reset.resource) != reset.before:
                raise ReceiverError(
                    reset.resource, f"{reset.resource!r}: the mark was changed concurrently; read it again"
                )
            self._marks[reset.resource] = reset.after
            self.resets.append(reset.to_json())
