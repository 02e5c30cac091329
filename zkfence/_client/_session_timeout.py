"""The session timeout that the servers have agreed to; kazoo learns it and does not tell."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kazoo.client import KazooClient
from kazoo.protocol.connection import ConnectionHandler
from kazoo.protocol.serialization import Connect

from .._clock import now
from .._logging import get_logger
from ._compat import incompatibilities

_log: Final = get_logger()
_READ_SHARE: Final = 2.0 / 3.0  # kazoo's read timeout, as a share of the negotiated one


class Negotiation:
    """What the servers say to the session timeout that one client wishes."""

    def __init__(self, *, warn: bool = False) -> None:
        self.timeout: float | None = None
        self.requested_at = float("-inf")  # just before the last successful handshake was sent
        self._warn = warn
        self._told: set[int] = set()

    def agreed(self, wish: int, answer: int) -> None:
        """Both in milliseconds, as they go over the wire."""
        self.timeout = answer / 1000
        if self._warn and answer != wish and answer not in self._told:
            self._told.add(answer)
            _log.warning(
                "ZooKeeper granted a session timeout of %g s instead of %g s, because of its minSessionTimeout and "
                "maxSessionTimeout settings",
                answer / 1000,
                wish / 1000,
            )


_negotiations: Final[WeakKeyDictionary[KazooClient, Negotiation]] = WeakKeyDictionary()


def follow(client: KazooClient, negotiation: Negotiation) -> None:
    """Tell ``negotiation`` at every connect of the client's present connection, before anybody hears of it."""
    _negotiations[client] = negotiation
    connection = client._connection
    invoke: Callable[..., Any] = connection._invoke

    def listening(timeout: float, request: object, xid: int | None = None) -> Any:
        sent_at = now()
        answer = invoke(timeout, request, xid)
        if isinstance(request, Connect) and answer[0].time_out > 0:  # 0: this session is expired
            negotiation.requested_at = sent_at
            negotiation.agreed(request.time_out, answer[0].time_out)
        return answer

    connection._invoke = listening  # type: ignore[method-assign]


def handshake_sent_at(client: KazooClient) -> float:
    """A time just before the client's last successful handshake; ``-inf`` if none was observed."""
    negotiation = _negotiations.get(client)
    return float("-inf") if negotiation is None else negotiation.requested_at


def negotiated_timeout_of(client: KazooClient) -> float | None:
    """The session timeout, in seconds, that the servers have agreed to with ``client``; ``None`` where it is unknown.

    Exact for every client of `zkfence.connect` since it was first connected. Kazoo's own client does not keep it: it
    is read from the running loop of its connection where that can be done, and told at each connect from the first
    call of this function on.
    """
    negotiation = _negotiations.get(client)
    if negotiation is None:
        negotiation = Negotiation()
        follow(client, negotiation)
        present = _from_loop(client._connection)
        if negotiation.timeout is None:  # it has not been told in this moment
            negotiation.timeout = present
    return negotiation.timeout


def _from_loop(connection: ConnectionHandler) -> float | None:
    """What the loop of a connection that was made before knows in a local variable."""
    thread = getattr(connection._connection_routine, "ident", None)
    frame: FrameType | None = sys._current_frames().get(thread) if isinstance(thread, int) else None
    inside = None
    while frame is not None and frame.f_code is not ConnectionHandler._connect_attempt.__code__:
        inside, frame = frame, frame.f_back
    # In a call from the loop, the variable is in seconds; while it is being made, it is in milliseconds.
    if frame is None or inside is None:
        return None
    read_timeout = frame.f_locals.get("read_timeout")
    if not isinstance(read_timeout, float):
        return None
    timeout = round(read_timeout / _READ_SHARE, 3)
    # An unknown version may use another share, and a lease must not be overestimated.
    return min(timeout, connection.client._session_timeout / 1000) if incompatibilities() else timeout


class SessionTimeout(NamedTuple):
    """How long a session may be silent before the servers end it."""

    seconds: float
    is_verified: bool  # it is what the servers have granted, and not only what they were asked for


def session_timeout_of(client: KazooClient, told: float | None) -> SessionTimeout:
    """``told`` is what the user says that the servers grant, in seconds.

    Servers clamp the timeout that they are asked for, and kazoo keeps the answer to itself.
    """
    negotiated = negotiated_timeout_of(client)
    if negotiated is not None:
        return SessionTimeout(negotiated, is_verified=True)
    if told is not None:
        return SessionTimeout(told, is_verified=True)
    return SessionTimeout(float(client._session_timeout) / 1000, is_verified=False)
