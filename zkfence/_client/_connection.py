"""The connection to a server: kazoo's, with a faster loop that sends requests, reads answers and pings."""

from __future__ import annotations

import logging
import math
import random
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from ssl import SSLEOFError, SSLError
from typing import Any, Final

from kazoo.exceptions import AuthFailedError, ConnectionDropped, SessionClosedRequireSaslError, SessionExpiredError
from kazoo.protocol.connection import (
    _CONNECTION_DROP,
    _SESSION_EXPIRED,
    AUTH_XID,
    CLOSE_RESPONSE,
    PING_XID,
    WATCH_XID,
)
from kazoo.protocol.serialization import Auth, Create2, Delete, GetChildren2, GetData, ReplyHeader

from .. import _clock
from ._credentials import CredentialReloader
from ._handler import WakeupSocketpair
from ._outage import Outage, end_session
from ._server_search import SearchingConnection
from ._socket import BufferedSocket, new_poller

_REQUEST: Final = struct.Struct("!iii")  # length, xid, type
_REPLY: Final = struct.Struct("!iqi")  # xid, zxid, err
_WANTS_SASL: Final = SessionClosedRequireSaslError.code
_LAST_XID: Final = 2**31 - 1
_SIMPLE: Final = {Create2, Delete, GetChildren2, GetData}  # their answers need no more than to be read


class StoppableConnection(SearchingConnection):
    """Kazoo's connection, which ends in bounded time; so does a session that no server takes up any more."""

    _orphan = False
    credentials: CredentialReloader | None = None

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._outage = Outage(self.client)

    def stop(self, timeout: float | None = None) -> bool:
        """Wait until the connection's thread has ended, for ``timeout`` seconds at most; tells whether it has.

        It may be looking up a host name, which nobody can stop, or be telling a listener that blocks. Called in that
        very thread (by a listener), it does not wait.
        """
        routine = self._connection_routine
        if routine is None:
            return bool(self.connection_stopped.wait(timeout))
        if routine is threading.current_thread():
            return False
        deadline = None if timeout is None else time.monotonic() + timeout
        self.connection_stopped.wait(timeout)
        routine.join(None if deadline is None else max(deadline - time.monotonic(), 0))
        if routine.is_alive():
            return False
        self._connection_routine = None
        return True

    def close(self) -> None:
        """Release what the connection has open; a thread that could not be waited for does it in the end."""
        routine = self._connection_routine
        if routine is not None:
            self._orphan = True  # before the look at the thread: so at least one of the two closes
            if routine.is_alive():
                return
        super().close()

    def zk_loop(self) -> None:
        try:
            super().zk_loop()
        finally:
            self._outage = Outage(self.client)  # it may be started again
            if self._orphan:
                super().close()

    def forget(self) -> None:
        """In a forked child: close the copies of the parent's descriptors, and say nothing to anybody."""
        for thing in (self._socket, self._read_sock, self._write_sock):
            if thing is not None:
                thing.close()

    def _connect(self, host: str, hostip: str, port: int) -> tuple[float, float]:
        self._outage.begins()
        if self.credentials is not None and self._last is not None:  # the first attempt has fresh ones
            self.credentials.reload(self)
        try:
            timeouts = self._connect_or_end_session(host, hostip, port)
        except SessionClosedRequireSaslError as error:  # kazoo's thread would die of it
            raise AuthFailedError("the server rejected the SASL credentials") from error
        except AuthFailedError as error:
            # Kazoo takes a disconnect during SASL for a wrong password, and closes the client permanently. Supported
            # servers respond with an error code instead.
            if isinstance(error.__cause__, ConnectionDropped):
                self._failed(host, port, error.__cause__)
                raise error.__cause__ from None
            raise
        self._outage.ends(f"{host}:{port}")
        return timeouts

    def _connect_or_end_session(self, host: str, hostip: str, port: int) -> tuple[float, float]:
        try:
            return super()._connect(host, hostip, port)
        except ConnectionDropped:
            was_refused = self._socket is not None and not self.client.connected
            if was_refused and self._outage.outlasts_session:
                end_session(self, host, (hostip, port))
            raise

    def _failed(self, host: str, port: int, error: Exception) -> None:
        super()._failed(host, port, error)
        is_tls_error = isinstance(error.__context__, SSLError) and not isinstance(error.__context__, SSLEOFError)
        self._outage.goes_on(f"{host}:{port}: {error}", is_tls_error=is_tls_error)


class Connection(StoppableConnection):
    """Kazoo's connection, with a loop of its own between the connecting and the end.

    Connecting, authenticating, the states, the retries and what an answer means are kazoo's. Kazoo's loop, however,
    takes a request from the queue, sends it, and looks again; this one sends all that is queued at once, and reads all
    that has come at once. `_compat` tells what it relies on.
    """

    _socket: BufferedSocket
    _read_sock: WakeupSocketpair
    _connect_timeout = 0.0  # seconds, as told at the last connect

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._sending = threading.Lock()
        self._is_served = False  # the loop runs
        self._sent_at: float | None = None  # when another thread than the connection's did so, until that one knows
        # When each unanswered request or ping was sent. Credentials are left out: they do not touch the session.
        self._send_times: deque[float] = deque()
        self.on_response: Callable[[float], None] = lambda sent_at: None  # must not block

    def send_now(self) -> bool:
        """Send what is queued on the calling thread, if the connection's sleeps: that one need not be woken then. Tells
        whether all is on its way.

        Not on the main thread, where a signal handler may raise at any line, and not over TLS, which is for one thread
        at a time.
        """
        if threading.current_thread() is threading.main_thread() or not self._sending.acquire(blocking=False):
            return False
        try:
            sock = self._socket
            if not self._is_served or not self._read_sock.sleeps or sock.is_tls:
                return False
            if self._enqueue(sock):
                self._sent_at = self._sent_at or time.monotonic()
            sock.flush()
            return not self.client._queue and not sock.has_output
        except (ConnectionDropped, SessionExpiredError, OSError):
            return False  # the connection's thread will meet the same
        finally:
            self._sending.release()

    # --- where kazoo's loop would be ------------------------------------------------------------------------------

    def _connect(self, host: str, hostip: str, port: int) -> tuple[float, float]:
        read_timeout, connect_timeout = super()._connect(host, hostip, port)
        self._connect_timeout = connect_timeout / 1000
        self._socket.announce()  # so that kazoo's loop calls _read_socket in its first round
        return read_timeout, connect_timeout

    def _read_socket(self, read_timeout: float) -> object:
        """Kazoo's own loop calls this to read one answer; it comes back only when the session is closed.

        Raises what kazoo's method raises, so that kazoo connects again, or gives up.
        """
        self._sent_at = None  # what was sent over the last connection is not owed on this one
        self._send_times.clear()
        self._is_served = True
        try:
            return self._loop(read_timeout)
        except (ConnectionDropped, OSError) as error:
            self._outage.goes_on(str(error))
            raise
        finally:
            with self._sending:  # whoever sends is through, before kazoo tells all that wait that they have lost
                self._is_served = False

    def _loop(self, read_timeout: float) -> object:
        client, sock, wakeup = self.client, self._socket, self._read_sock
        frames, timer = Frames(), PingTimer(read_timeout, time.monotonic(), read_only=bool(self._ro_mode))
        poller = new_poller()
        poller.register(wakeup, select.POLLIN)
        woken = (wakeup.fileno(), select.POLLIN)
        wants = 0
        while True:
            now = time.monotonic()
            if now >= timer.due:  # and all that has come is read
                self._ping(timer, now)
            wakeup.drain()  # before the look at the queue: what is queued later wakes the poll below
            if client._queue or sock.has_output:
                with self._sending:
                    if self._enqueue(sock):
                        self._sent_at = self._sent_at or now
                    sock.flush()
            if self._sent_at is not None:
                self._note_sent(timer)
            if wants != sock.wants:
                wants = sock.wants
                poller.register(sock, wants)
            wait = self.handler.shutdown.limit(max(timer.due - now, 0))
            # What TLS or an earlier read has taken from the system makes no event any more.
            has_input = sock.has_input
            busy = has_input or (client._queue and sock.has_room)
            events: list[tuple[int, int]] = []
            try:
                may_sleep = wakeup.begin_sleep()
                events = poller.poll(0 if busy or not may_sleep else math.ceil(wait * 1000))
            finally:
                was_woken = woken in events
                wakeup.end_sleep(woken=was_woken)
            if self._sent_at is not None:  # before the answer is read: then the server owes none any more
                self._note_sent(timer)
            if (has_input or len(events) > was_woken) and self._receive(sock, frames, timer):
                return CLOSE_RESPONSE

    def _note_sent(self, timer: PingTimer) -> None:
        sent_at, self._sent_at = self._sent_at, None
        # While only reads are answered, pings also look for a server that can write: no request puts them off.
        if sent_at is not None and not self._ro_mode:
            timer.sent(sent_at)

    def _receive(self, sock: BufferedSocket, frames: Frames, timer: PingTimer) -> bool:
        """Read what has come; tells whether it closes the session."""
        while (piece := sock.receive()) is not None:
            if not piece:
                raise ConnectionDropped("socket connection broken")
            if self._handle_messages(*frames.find(piece)) == CLOSE_RESPONSE:
                return True
            timer.heard(time.monotonic(), owing=bool(self.client._pending) or self.ping_outstanding.is_set())
            if not sock.has_input:
                break
        return False

    def _ping(self, timer: PingTimer, now: float) -> None:
        """Ping, or give up a server that is gone."""
        if timer.gone(now):
            self.ping_outstanding.clear()
            raise ConnectionDropped("outstanding heartbeat ping not received")
        with self._sending:
            self._send_times.append(_clock.now())
            self._send_ping(self._connect_timeout)
        timer.sent(now, ping=True)

    def _enqueue(self, sock: BufferedSocket) -> bool:
        """Write all that is queued; tells whether there was anything."""
        client = self.client
        queue, pending = client._queue, client._pending
        verbose = self.logger.isEnabledFor(logging.DEBUG)
        anything = False
        while queue and sock.has_room:
            request, result = queue[0]
            # The special requests of kazoo's tests, the second one also of `Client.leave_server`.
            if request is _SESSION_EXPIRED:
                raise SessionExpiredError("Session expired: Testing")
            if request is _CONNECTION_DROP:
                raise ConnectionDropped("switching to another server")
            try:
                body = request.serialize()
            except Exception as error:  # nothing that can be sent: the fault of this one request
                queue.popleft()
                result.set_exception(error)
                continue
            if request.type == Auth.type:
                xid = AUTH_XID
            else:
                xid = self._xid = self._xid % _LAST_XID + 1
                self._send_times.append(_clock.now())
            if verbose:
                self.logger.debug("Sending request(xid=%s): %s", xid, request)
            pending.append((request, result, xid))
            queue.popleft()
            sock.send(_REQUEST.pack(len(body) + 8, xid, request.type) + body)
            anything = True
        return anything

    def _handle_messages(self, data: bytes, beginnings: list[int]) -> object:
        """Handle the messages that begin at these places; comes back early when the session is closed."""
        verbose = self.logger.isEnabledFor(logging.DEBUG)
        for beginning in beginnings:
            xid, zxid, err = _REPLY.unpack_from(data, beginning)
            if err == _WANTS_SASL:  # and closes the session, as it would each further one
                raise AuthFailedError("the server requires authentication")
            body = beginning + _REPLY.size
            if xid not in (WATCH_XID, AUTH_XID) and self._send_times:
                self.on_response(self._send_times.popleft())
            if xid == WATCH_XID:
                self._read_watch_event(data, body)
            elif xid == PING_XID:
                self.ping_outstanding.clear()
            elif xid == AUTH_XID:
                self._read_auth(err)
            elif self._read_answer(ReplyHeader(xid, zxid, err), data, body, verbose) == CLOSE_RESPONSE:
                return CLOSE_RESPONSE
        return None

    def _read_answer(self, header: ReplyHeader, data: bytes, body: int, verbose: bool) -> object:
        client = self.client
        pending = client._pending
        if not pending or pending[0][2] != header.xid:
            # The server has left out an answer. What became of that request is unknown, as where a connection is lost;
            # kazoo would call it a RuntimeError.
            raise ConnectionDropped("invalid server response: it does not match the pending request")
        request, result, _ = pending[0]
        try:
            if header.err or verbose or result is None or type(request) not in _SIMPLE:
                return self._read_response(header, data, body)
            # What kazoo's method comes to for these: it takes three times as long.
            pending.popleft()
            client.last_zxid = header.zxid or client.last_zxid
            answer = request.deserialize(data, body)
            if getattr(request, "watcher", None) is not None:
                watchers = client._child_watchers if type(request) is GetChildren2 else client._data_watchers
                watchers[request.path].add(request.watcher)
            result.set(answer)
            return None
        except Exception as error:
            # Kazoo does not know the error: with its own loop this would be the end of the client.
            self.logger.exception("cannot parse a server response")
            if result is not None and not result.ready():
                result.set_exception(error)
            raise ConnectionDropped("invalid server response") from error

    def _read_auth(self, err: int) -> None:
        """The answer to credentials, which a server gives at once, before those to earlier requests."""
        pending = self.client._pending
        place = next((place for place, (_, _, xid) in enumerate(pending) if xid == AUTH_XID), None)
        if place is None:
            raise ConnectionDropped("invalid server response: unexpected authentication result")
        _, result, _ = pending[place]
        del pending[place]
        if err:
            result.set_exception(AuthFailedError())
            raise AuthFailedError  # for which kazoo ends the client
        result.set(True)


# Above 1, so that a holder's heartbeat makes the ping unnecessary. Random, so that clients do not ping together.
_JITTER: Final = (1.02, 1.1)


class PingTimer:
    """When to ping a server, and when a silent one counts as gone. Times are those of one monotonic clock, in seconds.

    ``read_timeout`` is two thirds of the session timeout. A ping follows a quarter of it without a request, twice as
    often as in kazoo, because the lease after idle time starts at a ping. A server is gone if it is silent for half of
    ``read_timeout`` after a ping, or, as in Java's client, for all of it while it owes any response.
    """

    def __init__(self, read_timeout: float, now: float, *, read_only: bool = False) -> None:
        self._patience = read_timeout
        self._owing_since: float | None = None
        self._pinged = False
        self._sent_at = now
        # A read-only server grants no lease, and each ping to it delays reads by a search for a better one.
        self._pause = read_timeout / (2 if read_only else 4) * random.uniform(*_JITTER)  # noqa: S311  # no secret
        self._ping_at = self.due = now + self._pause
        """``due``: when to look again at the latest."""

    def gone(self, now: float) -> bool:
        """Whether the server counts as gone, if it has been listened to until ``now``."""
        if self._owing_since is None:
            return False
        return now >= self._owing_since + self._patience or (self._pinged and now >= self._ping_at)

    def sent(self, now: float, *, ping: bool = False) -> None:
        """Something was sent that has to be answered; it tells the server that the session is alive, too."""
        self._sent_at = now
        self._pinged = self._pinged or ping
        self._ping_at = now + (self._patience / 2 if self._pinged else self._pause)
        if self._owing_since is None:
            self._owing_since = now
        self.due = min(self._ping_at, self._owing_since + self._patience)

    def heard(self, now: float, *, owing: bool) -> None:
        """Something has come; ``owing``: more has to."""
        self._pinged = False
        self._owing_since = now if owing else None
        self.due = self._ping_at = self._sent_at + self._pause


_LENGTH: Final = struct.Struct("!i")
_LEAST: Final = 16  # the header of a reply: xid, zxid, err


class Frames:
    """Finds the messages in a stream that comes in pieces of any size. Each is a length of four bytes and so many
    bytes."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._size = 0  # of all pieces together
        self._enough = _LENGTH.size  # from so many bytes on there is something to find

    def find(self, piece: bytes) -> tuple[bytes, list[int]]:
        """Bytes, and where in them a complete message begins (behind its length), in order.

        A large message is put together once, when all of it is there. Raises kazoo's ConnectionDropped for what no
        ZooKeeper server sends.
        """
        self._pieces.append(piece)
        self._size += len(piece)
        if self._size < self._enough:
            return b"", []
        data = piece if len(self._pieces) == 1 else b"".join(self._pieces)
        beginnings = []
        position, size = 0, self._size
        self._enough = _LENGTH.size
        while size - position >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(data, position)
            if length < _LEAST:
                raise ConnectionDropped(f"invalid server response: a message of {length} bytes")
            beginning = position + _LENGTH.size
            if size - beginning < length:
                self._enough = _LENGTH.size + length
                break
            beginnings.append(beginning)
            position = beginning + length
        self._pieces = [data[position:]] if position < size else []
        self._size = size - position
        return data, beginnings
