"""Finding a server: which address is tried when, for how long, and what each of them has answered."""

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

_PATIENCE: Final = 3.0  # seconds for a first try: a packet that was lost is sent again after one
_HOLDING_SHARE: Final = 1 / 12  # of the session timeout: three attempts fit into the last quarter of a lease
_HOLDING_LEAST: Final = 0.5  # seconds
_HANDSHAKES: Final = 3  # a slow link gets this multiple of its last handshake
_LOOK: Final = 1.0  # seconds for which those who read may have to wait while a server that can write is looked for


class Place(NamedTuple):
    """One address of a server that ``hosts`` names."""

    host: str
    ip: str
    port: int


class SearchingConnection(ConnectionHandler):
    """Kazoo's connection, which wastes no session on machines that have vanished or hang.

    Whoever says nothing is left soon for the next one. With each such try the others get more time, until each has its
    equal share of the session timeout, as with Java's client: so a session outlives a minority of the servers.
    """

    handler: Handler
    start_timeout = math.inf  # seconds for which somebody waits for the first connection
    has_choice = False  # of several addresses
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
        self.failures: Final[dict[str, Exception]] = {}  # of each server since the last connection

    def _expand_client_hosts(self) -> list[Place]:
        """The addresses for one round of tries."""
        places, unknown = self._look_up()
        for host, port, error in unknown:
            if f"{host}:{port}" not in self.failures:
                self.logger.warning("Cannot resolve %s: %s", host, error)
            self._failed(host, port, error)
        if self.client.randomize_hosts:
            random.shuffle(places)
        places.sort(key=lambda place: place == self._last)  # the one that was just lost comes last
        self.has_choice = len(places) > 1
        available = min(session_timeout_of(self.client, None).seconds, self.start_timeout)
        self._share = available / max(len(places), 1)
        self._patience = min(self._patience, self._share)
        return places

    def _look_up(self) -> tuple[list[Place], list[tuple[str, int, Exception]]]:
        """All addresses, and the names that have none. Those may have one later, as containers that start together."""
        places, unknown = list[Place](), list[tuple[str, int, Exception]]()
        for host, port in self.client.hosts:
            try:
                found = socket.getaddrinfo(self.pinned_ip or host, port, 0, 0, socket.IPPROTO_TCP)
            except (OSError, UnicodeError) as error:
                unknown.append((host, port, error))
                if isinstance(error, OSError) and error.errno == socket.EAI_AGAIN:  # name servers fail, not ZooKeeper
                    places += self._known.get((host, port), [])
            else:
                self._known[host, port] = [Place(host, str(address[0]), int(address[1])) for *_, address in found]
                places += self._known[host, port]
        return places, unknown

    def _connect_attempt(self, host: str, hostip: str, port: int, retry: KazooRetry) -> object:
        place, self._writer = self._writer or Place(host, hostip, port), None
        self._rw_server = None  # at which kazoo would go to this port of that address
        return super()._connect_attempt(*place, retry)

    def _connect(self, host: str, hostip: str, port: int) -> tuple[float, float]:
        self._last = Place(host, hostip, port)
        began, patience = time.monotonic(), self._attempt_timeout()
        self._give_up_at = began + patience
        self.handler.expect((hostip, port), host, patience)
        try:
            timeouts = super()._connect(host, hostip, port)
        except Exception as error:
            if time.monotonic() >= self._give_up_at:  # it may have been slow; who refuses at once needs no more time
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
        """Short while a lease is running out. One silent server probably hangs; several are more likely overloaded."""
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
        # One address of a server may refuse (localhost has two of them), and the other one tell what is wrong.
        server = f"{host}:{port}"
        has_no_answer = isinstance(self.failures.get(server), OSError | UnicodeError | None)  # not even an address
        if has_no_answer or not isinstance(error.__context__, Stopped | ConnectionRefusedError):
            self.failures[server] = error

    def _server_pinger(self) -> Iterator[tuple[str, int] | None]:
        """Kazoo asks this with each ping while its server cannot write: finds one that can, in turns."""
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
