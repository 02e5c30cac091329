"""Server selection and failover: DNS lookups, the order of connection attempts, their timeouts and their errors."""

from __future__ import annotations

import math
import random
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, Final, NamedTuple

from kazoo.protocol.connection import ConnectionHandler
from kazoo.protocol.serialization import Connect
from kazoo.retry import KazooRetry

from ._handler import Handler
from ._session_timeout import session_timeout_of
from ._socket import Stopped

_PATIENCE: Final = 3.0  # seconds; allows for a lost packet, which is retransmitted after one second
_HOLDING_SHARE: Final = 1 / 12  # of the session timeout, so that three attempts fit into the last quarter of a lease
_HOLDING_LEAST: Final = 0.5  # seconds
_HANDSHAKES: Final = 3  # a slow link gets this multiple of its last handshake time
_LOOK: Final = 1.0  # seconds for which the search for a writable server may delay reads


class Place(NamedTuple):
    """One resolved address of a server in ``hosts``."""

    host: str
    ip: str
    port: int


class SearchingConnection(ConnectionHandler):
    """A kazoo connection that skips unreachable or hung servers before the session expires.

    The first attempt has a short timeout. Each timeout doubles it, up to an equal share of the session timeout per
    address, as in the Java client. A session therefore survives the failure of a minority of the servers.
    """

    handler: Handler
    start_timeout = math.inf  # seconds that start() waits for the first connection
    has_choice = False  # there is more than one address
    pinned_ip = ""  # used instead of DNS; TLS and Kerberos still see the host name
    _give_up_at = 0.0
    _last: Place | None = None
    _writer: Place | None = None

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._share = math.inf
        self._patience = _PATIENCE
        self._handshake = 0.0  # seconds that the last successful attempt took
        self._silent: set[Place] = set()  # timed out since the last connection
        self.is_holding: Callable[[], bool] = lambda: False
        self._known: dict[tuple[str, int], list[Place]] = {}
        self.failures: Final[dict[str, Exception]] = {}  # last error per server since the last connection

    def _expand_client_hosts(self) -> list[Place]:
        """Return the addresses for one round of connection attempts."""
        places, unknown = self._look_up()
        for host, port, error in unknown:
            if f"{host}:{port}" not in self.failures:
                self.logger.warning("Cannot resolve %s: %s", host, error)
            self._failed(host, port, error)
        if self.client.randomize_hosts:
            random.shuffle(places)
        places.sort(key=lambda place: place == self._last)  # try the previous server last
        self.has_choice = len(places) > 1
        available = min(session_timeout_of(self.client, None).seconds, self.start_timeout)
        self._share = available / max(len(places), 1)
        self._patience = min(self._patience, self._share)
        return places

    def _look_up(self) -> tuple[list[Place], list[tuple[str, int, Exception]]]:
        """Return all addresses, and the names that did not resolve. Container names, for example, can resolve later."""
        places, unknown = list[Place](), list[tuple[str, int, Exception]]()
        for host, port in self.client.hosts:
            try:
                found = socket.getaddrinfo(self.pinned_ip or host, port, 0, 0, socket.IPPROTO_TCP)
            except (OSError, UnicodeError) as error:
                unknown.append((host, port, error))
                if isinstance(error, OSError) and error.errno == socket.EAI_AGAIN:  # DNS outage: use cached addresses
                    places += self._known.get((host, port), [])
            else:
                self._known[host, port] = [Place(host, str(address[0]), int(address[1])) for *_, address in found]
                places += self._known[host, port]
        return places, unknown

    def _connect_attempt(self, host: str, hostip: str, port: int, retry: KazooRetry) -> object:
        place, self._writer = self._writer or Place(host, hostip, port), None
        self._rw_server = None  # otherwise kazoo would combine that server's port with this IP address
        return super()._connect_attempt(*place, retry)

    def _connect(self, host: str, hostip: str, port: int) -> tuple[float, float]:
        self._last = Place(host, hostip, port)
        began, patience = time.monotonic(), self._attempt_timeout()
        self._give_up_at = began + patience
        self.handler.expect((hostip, port), host, patience)
        try:
            timeouts = super()._connect(host, hostip, port)
        except Exception as error:
            if time.monotonic() >= self._give_up_at:  # only a timeout justifies more time for the next attempt
                self._patience = min(2 * self._patience, self._share)
                self._silent.add(self._last)
            self._failed(host, port, error)
            raise
        self._patience = min(_PATIENCE, self._share)
        self._handshake = time.monotonic() - began
        self._silent.clear()
        self.failures.clear()
        return timeouts

    def _attempt_timeout(self) -> float:
        """Return the connect timeout, which is shorter while a lock is held.

        It grows with each server that times out: one is probably hung, but several are more likely overloaded.
        """
        if not (self.has_choice and self.is_holding()):
            return self._patience
        share = session_timeout_of(self.client, None).seconds * _HOLDING_SHARE
        short = max(share, _HOLDING_LEAST, self._handshake * _HANDSHAKES)
        return min(self._patience, short * max(len(self._silent), 1))

    def _invoke(self, timeout: float, request: Any, xid: int | None = None) -> Any:
        if isinstance(request, Connect):
            timeout = max(self._give_up_at - time.monotonic(), 0)
        return super()._invoke(timeout, request, xid)

    def _failed(self, host: str, port: int, error: Exception) -> None:
        # A host can have several addresses, as localhost does. A refused connection must not hide a more useful error.
        server = f"{host}:{port}"
        # no error yet, or a DNS error
        has_no_answer = isinstance(self.failures.get(server), OSError | UnicodeError | None)
        if has_no_answer or not isinstance(error.__context__, Stopped | ConnectionRefusedError):
            self.failures[server] = error

    def _server_pinger(self) -> Iterator[tuple[str, int] | None]:
        """Probe the other servers in turn for a writable one. kazoo advances this on each ping to a read-only
        server.
        """
        while True:
            look_until = time.monotonic() + _LOOK
            for place in self._look_up()[0]:
                if place != self._last and self._can_write(place):
                    self._writer = place
                    yield place.host, place.port
                if time.monotonic() >= look_until:
                    yield None
                    look_until = time.monotonic() + _LOOK
            yield None

    def _can_write(self, place: Place) -> bool:
        self.handler.expect((place.ip, place.port), place.host, _LOOK)
        try:
            with closing(self.handler.create_connection((place.ip, place.port), _LOOK)) as sock:
                sock.sendall(b"isro")
                return sock.recv(16) == b"rw"
        except OSError:
            return False
