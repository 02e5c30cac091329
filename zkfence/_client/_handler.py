"""A kazoo handler that creates and polls sockets and runs callbacks, and a socket pair that wakes the I/O loop."""

import atexit
import math
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.states import Callback

from zkfence_receivers._shared._threads import join_thread

from .._logging import get_logger
from ._result import Result
from ._socket import STOP_CHECK_INTERVAL, BufferedSocket, ShutdownDeadline, connect_socket, new_poller

_log: Final = get_logger()
_CONNECT_TIMEOUT: Final = 2.0  # seconds; used when kazoo passes no timeout, as in its search for a writable server
_JOIN_TIMEOUT: Final = 1.0  # seconds; a blocked callback must not prevent the client from stopping


class Handler(SequentialThreadingHandler):
    """kazoo's threading handler with cheaper polling, fast shutdown and TLS hostname verification.

    Each client needs its own handler.
    """

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__()
        self.shutdown: Final = ShutdownDeadline()
        self.tls = tls
        self._expected: dict[tuple[str, int], tuple[str, float]] = {}
        self._spawned: set[weakref.ref[threading.Thread]] = set()  # unlike a WeakSet, this can be copied atomically

    def spawn(self, func: Callable[..., object], *args: Any, **kwargs: Any) -> threading.Thread:
        thread: threading.Thread = super().spawn(func, *args, **kwargs)
        self._spawned.add(weakref.ref(thread, self._spawned.discard))
        return thread

    def join_threads(self, timeout: float) -> None:
        """Wait at most ``timeout`` seconds in all for the threads from `spawn` to exit, except for the calling one."""
        deadline = time.monotonic() + timeout
        for reference in self._spawned.copy():
            if (thread := reference()) is not None and thread is not threading.current_thread():
                join_thread(thread, max(deadline - time.monotonic(), 0))

    def async_result(self) -> Result:
        return Result(self)

    def create_socket_pair(self) -> tuple[WakeupSocketpair, WakeupSocketpair]:
        wakeup = WakeupSocketpair()
        return wakeup, wakeup

    def expect(self, address: tuple[str, int], name: str, within: float) -> None:
        """Set the TLS host name and the connect timeout, in seconds, for ``address``.

        Without this, kazoo passes the wrong name for four-letter commands and waits for a whole session timeout.
        """
        self._expected[address] = name, within

    def create_connection(self, address: tuple[str, int], timeout: float | None = None, **_: object) -> BufferedSocket:
        """Connect to ``address``, with a socket timeout in seconds. kazoo's TLS arguments are ignored."""
        address = (address[0], address[1])
        timeout = _CONNECT_TIMEOUT if timeout is None else timeout
        name, within = self._expected.get(address, (address[0], timeout))
        sock = connect_socket(address, name, min(timeout, within), self.tls, self.shutdown)
        sock.settimeout(timeout)
        return BufferedSocket(sock)

    def select(
        self, rlist: Sequence[Any], wlist: Sequence[Any], xlist: Sequence[Any], timeout: float | None = None
    ) -> tuple[list[Any], list[Any], list[Any]]:
        """Like `select.select`, for the server's socket, which kazoo lists first. Ignores the wakeup socket.

        kazoo waits here only during the handshake and to send a ping, because `BatchingConnection` replaces its loop.
        Raises OSError after the shutdown deadline.
        """
        sock: BufferedSocket = (rlist or wlist)[0]
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while rlist or not sock.has_room:
            sock.flush()
            # Nothing interrupts this wait, so check periodically whether the client was stopped.
            wait = max(self.shutdown.limit(min(deadline - time.monotonic(), STOP_CHECK_INTERVAL)), 0)
            poller = new_poller()
            poller.register(sock, sock.wants)
            has_event = bool(rlist and sock.has_input) or poller.poll(math.ceil(wait * 1000))
            if rlist and has_event:
                return [sock], [], []
            if time.monotonic() >= deadline and not (wlist and sock.has_room):
                return [], [], []
        return [], [sock], []

    def dispatch_callback(self, callback: Callback) -> None:
        """Run a watch callback inline if it never blocks, and otherwise in kazoo's callback thread."""
        if may_block(callback.func):
            super().dispatch_callback(callback)
            return
        try:
            callback.func(*callback.args)
        except Exception:
            _log.exception("a watcher failed")

    def start(self) -> None:
        self.shutdown.clear()
        # kazoo binds sleep_func to time.sleep on import, and gevent or eventlet may have patched time.sleep since, so
        # look it up again. This cannot be done in __init__: KazooClient's constructor, which runs later, requires the
        # handler to have the same sleep_func as the retry policies, and those default to the function bound on import.
        self.sleep_func = time.sleep  # type: ignore[method-assign,assignment]
        super().start()
        atexit.unregister(self.stop)  # the exit hook in `_client` runs instead, and does not wait for callbacks

    def stop(self) -> None:
        """Stop the callback threads. A callback that is already running may finish after this returns."""
        if self.running:
            in_worker = threading.current_thread() in self._workers
            stopping = self.spawn(super().stop)
            if not in_worker:
                join_thread(stopping, _JOIN_TIMEOUT)

    def forget(self) -> None:
        """Reinitialize in a forked child, where the threads do not exist and their locks may stay held forever."""
        self.__init__(self.tls)  # type: ignore[misc]  # in place, because the client refers to this object


def never_blocks[F: Callable[..., object]](callback: F) -> F:
    """Mark a watch callback as non-blocking, so that `Handler` runs it inline, before later responses are handled."""
    callback.never_blocks = True  # type: ignore[attr-defined]
    return callback


def may_block(callback: Callable[..., object]) -> bool:
    return not getattr(callback, "never_blocks", False)


_WAKEUP: Final = b"\0"


class WakeupSocketpair:
    """Wakes the connection thread when a request is queued. Replaces both ends of kazoo's socket pair.

    Wakeups are counted in memory, and a byte is sent only if the thread is asleep or about to sleep. A wakeup is
    therefore almost free while the thread is busy, and never blocks.

    No wakeup is lost: the sender increments the count *before* it reads the sleep flag, and the thread sets the flag
    *before* it reads the count, so at least one of them sees the other's write.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._wakeups: deque[int] = deque()
        self._asleep = False

    @property
    def sleeps(self) -> bool:
        """Whether the thread is in poll(), or about to enter it, and has seen all earlier requests."""
        return self._asleep

    def send(self, data: bytes) -> int:
        """Wake the connection thread. Thread-safe. Raises OSError if the sockets are closed.

        If a signal handler raises during this call, the wakeup either happens completely or not at all.
        """
        try:
            self._wakeups.extend(data)
        finally:
            if self._asleep:
                try:  # noqa: SIM105  # suppress() is too slow for this hot path
                    self._writer.send(_WAKEUP)
                except BlockingIOError:  # the buffer is full, so the thread will wake anyway
                    pass
        return len(data)

    # --- called by the connection thread -----------------------------------------------------------------------------

    def drain(self) -> None:
        """Consume all wakeups. Always check the request queue after this call, not before."""
        self._wakeups.clear()

    def begin_sleep(self) -> bool:
        """Set the sleep flag, and return whether the thread may block on `fileno`. `end_sleep` must follow."""
        self._asleep = True
        return not self._wakeups

    def end_sleep(self, *, woken: bool) -> None:
        """Clear the sleep flag. If ``woken``, also read the wakeup bytes from the socket."""
        self._asleep = False
        if woken:
            try:  # noqa: SIM105  # suppress() is too slow for this hot path
                self._reader.recv(4096)
            except BlockingIOError:
                pass

    def fileno(self) -> int:
        return self._reader.fileno()

    def close(self) -> None:
        """Close both sockets. kazoo calls this twice, once for each end."""
        self._reader.close()
        self._writer.close()
