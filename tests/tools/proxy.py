"""A fault-injecting TCP proxy for ZooKeeper and other servers."""

import contextlib
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Self

CREATE: Final = 1
DELETE: Final = 2
GET_DATA: Final = 4
SYNC: Final = 9
PING: Final = 11
MULTI: Final = 14
CREATE2: Final = 15
CLOSE: Final = -11

_LOOPBACK: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Request:
    """A ZooKeeper request seen by the proxy. ``body`` holds its raw paths and data."""

    xid: int
    opcode: int
    body: bytes


RequestFilter = Callable[[Request], bool]


def of(*opcodes: int, naming: str = "") -> RequestFilter:
    """Return a predicate that matches requests with one of the opcodes and ``naming`` in their path or data."""
    return lambda request: request.opcode in opcodes and naming.encode() in request.body


@dataclass(frozen=True, slots=True)
class Fault:
    """A one-shot fault triggered by a matching request. ``done`` is set once it has fired."""

    matches: RequestFilter
    at_reply: bool  # fire on the response instead of before forwarding the request
    cuts: bool
    act: Callable[[], object]
    done: threading.Event = field(default_factory=threading.Event)


class Gate:
    """Pauses and resumes one direction of traffic. Held frames stay in order and are not dropped."""

    def __init__(self) -> None:
        self._opened = threading.Condition()
        self._is_open = True

    def hold(self) -> None:
        with self._opened:
            self._is_open = False

    def open(self) -> None:
        with self._opened:
            self._is_open = True
            self._opened.notify_all()

    def wake_waiters(self) -> None:
        """Wake all waiting threads so that they recheck whether their connection is closed."""
        with self._opened:
            self._opened.notify_all()

    def pass_through(self, closed: Callable[[], bool]) -> None:
        with self._opened:
            self._opened.wait_for(lambda: self._is_open or closed())


class Proxy:
    """A fault-injecting proxy for one ZooKeeper server.

    ::

        with Proxy(node.address) as proxy, zkfence.connect(proxy.address) as client:
            fault = proxy.lose_reply(of(CREATE2))  # the create is applied, but its response is lost
            ...
            assert fault.done.is_set()

    As with TCP, a response can be delayed, or lost together with its connection, but never lost alone. Faults apply to
    both existing and future connections.
    """

    def __init__(self, target: str, link: type[Link] | None = None) -> None:
        """Create a proxy for the server at ``target`` (``host:port``). Changing ``target`` affects new connections.

        Pass `PlainLink` as ``link`` for protocols other than ZooKeeper's client protocol.
        """
        self.target = target
        self._link = link or Link
        self.to_server = Gate()
        self.to_client = Gate()
        self.requests: Counter[int] = Counter()  # client request counts by opcode
        self.bytes_to_server = 0
        self.bytes_to_client = 0
        self._refusing = False
        self._faults: list[Fault] = []
        self._links: set[Link] = set()
        self._lock = threading.Lock()
        self._listener = socket.create_server((_LOOPBACK, 0))
        self._accepting = threading.Thread(target=self._accept, daemon=True)

    def __enter__(self) -> Self:
        self._accepting.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.refuse()
        self._listener.shutdown(socket.SHUT_RDWR)  # unblocks accept()
        self._accepting.join()
        self._listener.close()
        for link in self._open_links():
            link.join()

    @property
    def address(self) -> str:
        """The ``host:port`` that clients connect to."""
        return f"{_LOOPBACK}:{self._listener.getsockname()[1]}"

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])

    # --- faults -------------------------------------------------------------------------------------------------

    def cut(self) -> None:
        """Close all connections. Clients can reconnect immediately."""
        for link in self._open_links():
            link.cut()

    def refuse(self) -> None:
        """Close all connections and reject new ones until `heal` is called."""
        with self._lock:
            self._refusing = True
        self.cut()

    def hold_traffic(self) -> None:
        """Hold all traffic until `heal` is called. Connections stay open and new ones are accepted.

        To hold only one direction, use ``to_server.hold()`` or ``to_client.hold()``.
        """
        self.to_server.hold()
        self.to_client.hold()

    def heal(self) -> None:
        """Resume normal forwarding, starting with the held frames."""
        with self._lock:
            self._refusing = False
        self.to_server.open()
        self.to_client.open()

    def lose_reply(self, matches: RequestFilter, then: Callable[[], object] = lambda: None) -> Fault:
        """Close the connection instead of forwarding the response to the next matching request.

        ``then`` is called just before the connection is closed. It must not wait for the client.
        """
        return self._add(Fault(matches, at_reply=True, cuts=True, act=then))

    def lose_request(self, matches: RequestFilter, then: Callable[[], object] = lambda: None) -> Fault:
        """Close the connection instead of forwarding the next matching request. See `lose_reply` for ``then``."""
        return self._add(Fault(matches, at_reply=False, cuts=True, act=then))

    def hold_reply(self, matches: RequestFilter) -> Fault:
        """Hold the response to the next matching request, and all later responses, until `heal` is called."""
        return self._add(Fault(matches, at_reply=True, cuts=False, act=self.to_client.hold))

    def hold_replies_from(self, matches: RequestFilter) -> Fault:
        """Like `hold_reply`, but fire on the request, so that a slow server cannot delay the fault."""
        return self._add(Fault(matches, at_reply=False, cuts=False, act=self.to_client.hold))

    def _add(self, fault: Fault) -> Fault:
        with self._lock:
            self._faults.append(fault)
        return fault

    # --- called by links --------------------------------------------------------------------------------------------

    def request_seen(self, request: Request, size: int) -> Fault | None:
        """Count a request and return the fault that it triggers, if any."""
        with self._lock:
            self.requests[request.opcode] += 1
            self.bytes_to_server += size
            fault = next((fault for fault in self._faults if fault.matches(request)), None)
            if fault is not None:
                self._faults.remove(fault)
            return fault

    def reply_seen(self, size: int) -> None:
        with self._lock:
            self.bytes_to_client += size

    def ended(self, link: Link) -> None:
        with self._lock:
            self._links.discard(link)

    def _open_links(self) -> list[Link]:
        with self._lock:
            return list(self._links)

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:  # the listener was closed
                return
            link = self._link(self, client)
            with self._lock:
                self._links.add(link)
                refusing = self._refusing
            if refusing:
                link.cut()
            link.start()


class Link:
    """A client connection and its upstream connection to the server."""

    def __init__(self, proxy: Proxy, client: socket.socket) -> None:
        self._proxy = proxy
        self._client = client
        self._server = socket.socket()
        self._cut = threading.Event()
        self._awaited: dict[int, Fault] = {}  # pending response faults by xid
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def join(self) -> None:
        self._thread.join()

    def cut(self) -> None:
        """Close both connections. Thread-safe and idempotent."""
        self._cut.set()
        for each in (self._client, self._server):
            with contextlib.suppress(OSError):  # not connected, or closed by the peer
                each.shutdown(socket.SHUT_RDWR)
        self._proxy.to_server.wake_waiters()
        self._proxy.to_client.wake_waiters()

    def _run(self) -> None:
        with self._client, self._server:
            for each in (self._client, self._server):  # Nagle's algorithm could delay a frame by 40 ms
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            back = threading.Thread(target=self._pump, args=(self._replies,), daemon=True)
            host, _, port = self._proxy.target.rpartition(":")
            try:
                self._server.connect((host, int(port)))
            except OSError:
                self.cut()
            back.start()
            self._pump(self._requests)
            back.join()
        self._proxy.ended(self)

    def _pump(self, direction: Callable[[], None]) -> None:
        try:
            direction()
        except OSError:
            pass  # the thread for the other direction closed the sockets
        finally:
            self.cut()

    def _requests(self) -> None:
        self._forward(_read_frame(self._client), self._server, self._proxy.to_server)  # session handshake
        while (frame := _read_frame(self._client)) and not self._cut.is_set():
            xid, opcode = struct.unpack_from(">ii", frame, 4)
            request = Request(xid, opcode, frame[12:])
            fault = self._proxy.request_seen(request, len(frame))
            if fault is not None and fault.at_reply:
                self._awaited[request.xid] = fault
            elif fault is not None:
                self._fire(fault)
            self._forward(frame, self._server, self._proxy.to_server)

    def _replies(self) -> None:
        self._forward(_read_frame(self._server), self._client, self._proxy.to_client)
        while (frame := _read_frame(self._server)) and not self._cut.is_set():
            self._proxy.reply_seen(len(frame))
            (xid,) = struct.unpack_from(">i", frame, 4)
            if xid in self._awaited:
                self._fire(self._awaited.pop(xid))
            self._forward(frame, self._client, self._proxy.to_client)

    def _fire(self, fault: Fault) -> None:
        fault.act()
        fault.done.set()
        if fault.cuts:
            self.cut()

    def _forward(self, frame: bytes, to: socket.socket, gate: Gate) -> None:
        gate.pass_through(self._cut.is_set)
        if not self._cut.is_set():
            to.sendall(frame)


class PlainLink(Link):
    """Forwards raw bytes without parsing them. Faults that match requests never fire."""

    def _requests(self) -> None:
        self._copy(self._client, self._server, self._proxy.to_server)

    def _replies(self) -> None:
        self._copy(self._server, self._client, self._proxy.to_client)

    def _copy(self, source: socket.socket, to: socket.socket, gate: Gate) -> None:
        while (data := source.recv(65536)) and not self._cut.is_set():
            self._forward(data, to, gate)


def _read_frame(connection: socket.socket) -> bytes:
    """Read the next frame including its length prefix. Return empty bytes at EOF."""
    head = _read_exactly(connection, 4)
    if len(head) < 4:
        return b""
    body = _read_exactly(connection, int.from_bytes(head))
    return head + body if len(body) == int.from_bytes(head) else b""


def _read_exactly(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size and (chunk := connection.recv(size - len(data))):
        data += chunk
    return bytes(data)
