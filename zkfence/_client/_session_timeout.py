"""Discovery of the negotiated session timeout, which kazoo does not expose."""

import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kazoo.client import KazooClient
from kazoo.protocol.connection import ConnectionHandler
from kazoo.protocol.serialization import Connect

from .._clock import now
from .._logging import get_logger

_log: Final = get_logger()
_READ_SHARE: Final = 2.0 / 3.0  # kazoo's read timeout, as a fraction of the negotiated session timeout
_MAX_SAMPLES: Final = 200  # of the connection thread's stack, a millisecond apart


class Negotiation:
    def __init__(self, *, warn: bool = False) -> None:
        self.timeout: float | None = None
        self.requested_at = float("-inf")  # time just before the last successful handshake was sent
        self._warn = warn
        self._warned: set[int] = set()

    def record(self, requested: int, granted: int) -> None:
        """Record the requested and the granted timeout, both in milliseconds."""
        self.timeout = granted / 1000
        if self._warn and granted != requested and granted not in self._warned:
            self._warned.add(granted)
            _log.warning(
                "ZooKeeper granted a session timeout of %g s instead of %g s, because of its minSessionTimeout and "
                "maxSessionTimeout settings",
                granted / 1000,
                requested / 1000,
            )


_negotiations: Final[WeakKeyDictionary[KazooClient, Negotiation]] = WeakKeyDictionary()


def track_negotiation(client: KazooClient, negotiation: Negotiation) -> None:
    """Update ``negotiation`` on every handshake of the client's current connection, before listeners are notified."""
    _negotiations[client] = negotiation
    connection = client._connection
    invoke: Callable[..., Any] = connection._invoke

    def recording_invoke(timeout: float, request: object, xid: int | None = None) -> Any:
        sent_at = now()
        response = invoke(timeout, request, xid)
        if isinstance(request, Connect) and response[0].time_out > 0:  # a timeout of 0 means that the session expired
            negotiation.requested_at = sent_at
            negotiation.record(request.time_out, response[0].time_out)
        return response

    connection._invoke = recording_invoke  # type: ignore[method-assign]


def handshake_sent_at(client: KazooClient) -> float:
    """Return a time just before the client's last successful handshake, or ``-inf`` if none was observed."""
    negotiation = _negotiations.get(client)
    return float("-inf") if negotiation is None else negotiation.requested_at


def negotiated_timeout_of(client: KazooClient) -> float | None:
    """Return the negotiated session timeout of ``client`` in seconds, or ``None`` if it is unknown.

    It is always known for a client from `zkfence.connect` that has connected. A plain KazooClient does not store it, so
    the first call reads it from the running connection loop if possible, and later handshakes update it.
    """
    negotiation = _negotiations.get(client)
    if negotiation is None:
        negotiation = Negotiation()
        track_negotiation(client, negotiation)
        current = _from_loop(client._connection)
        if negotiation.timeout is None:  # a concurrent handshake may have just set it
            negotiation.timeout = current
    return negotiation.timeout


def _from_loop(connection: ConnectionHandler) -> float | None:
    """Read the timeout of an established connection from a local variable in kazoo's loop."""
    thread = getattr(connection._connection_routine, "ident", None)
    loop = ConnectionHandler._connect_attempt.__code__
    # The variable is in seconds during calls from the loop, but briefly in milliseconds before the loop starts.
    for _ in range(_MAX_SAMPLES):
        frame: FrameType | None = sys._current_frames().get(thread) if isinstance(thread, int) else None
        if frame is None or frame.f_code is not loop:
            break
        time.sleep(0.001)  # the thread was preempted between two calls
    else:
        return None
    while frame is not None and frame.f_code is not loop:
        frame = frame.f_back
    read_timeout = None if frame is None else frame.f_locals.get("read_timeout")
    return round(read_timeout / _READ_SHARE, 3) if isinstance(read_timeout, float) else None


class SessionTimeout(NamedTuple):
    """The time without contact after which the servers expire a session."""

    seconds: float
    is_verified: bool  # true if the servers granted this value, false if it was only requested


def session_timeout_of(client: KazooClient, declared: float | None) -> SessionTimeout:
    """Return the first known of these timeouts: the negotiated one, ``declared``, and the requested one.

    ``declared`` is the timeout, in seconds, that the user states the servers will grant.
    """
    negotiated = negotiated_timeout_of(client)
    if negotiated is not None:
        return SessionTimeout(negotiated, is_verified=True)
    if declared is not None:
        return SessionTimeout(declared, is_verified=True)
    return SessionTimeout(float(client._session_timeout) / 1000, is_verified=False)
