"""A proxy link that simulates an overloaded ZooKeeper server."""

import socket
import struct
from typing import Any, Final

from .proxy import CLOSE, Gate, Link

_EXISTS: Final = 3
_THROTTLED: Final = -127  # ZooKeeper's ThrottledOp


class BusyLink(Link):
    """Responds with ThrottledOp to the first occurrence of each request, without forwarding the request."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._seen: set[tuple[int, bytes]] = set()
        self._throttled: set[int] = set()

    def _forward(self, frame: bytes, to: socket.socket, gate: Gate) -> None:
        if len(frame) > 12:
            xid, opcode = struct.unpack_from(">ii", frame, 4)
            if to is self._client and xid in self._throttled:
                frame = struct.pack(">iiqi", 16, xid, 0, _THROTTLED)
            elif to is self._server and xid > 0 and opcode != CLOSE and self._should_throttle(opcode, frame[12:40]):
                self._throttled.add(xid)
                placeholder = struct.pack(">iii1s?", xid, _EXISTS, 1, b"/", False)  # preserves response order
                frame = struct.pack(">i", len(placeholder)) + placeholder
        super()._forward(frame, to, gate)

    def _should_throttle(self, opcode: int, body: bytes) -> bool:
        known = len(self._seen)
        self._seen.add((opcode, body))
        return len(self._seen) > known
