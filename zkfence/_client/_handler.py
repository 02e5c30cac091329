"""What kazoo lets a client choose: how it waits, connects, runs callbacks and ends; and what wakes its connection."""

from __future__ import annotations

import atexit
import math
import select
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.states import Callback

from .._logging import get_logger
from ._result import Result
from ._socket import STOP_CHECK_INTERVAL, BufferedSocket, ShutdownDeadline, connect_socket, new_poller

F = TypeVar("F", bound=Callable[..., object])

_log: Final = get_logger()
_CONNECT_TIMEOUT: Final = 2.0  # where kazoo names none: when it looks for a server that can write
_JOIN_TIMEOUT: Final = 1.0  # a callback that blocks does not keep a client from being stopped


class Handler(SequentialThreadingHandler):
    """Kazoo's handler for threads, with cheap waits, quick endings and a TLS that checks.

    It is all that kazoo's *public* extension point can do, and enough for any version of kazoo. One handler serves one
    client.
    """

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__()
        self.shutdown: Final = ShutdownDeadline()
        self.tls = tls
        self._expected: dict[tuple[str, int], tuple[str, float]] = {}

    def async_result(self) -> Result:
        return Result(self)

    def create_socket_pair(self) -> tuple[WakeupSocketpair, WakeupSocketpair]:
        wakeup = WakeupSocketpair()
        return wakeup, wakeup

    def expect(self, address: tuple[str, int], name: str, within: float) -> None:
        """The server at ``address`` has to prove that it is ``name``, and has ``within`` seconds to take a connection.
        Kazoo tells `create_connection` a wrong name for four-letter words, and would wait for a session timeout."""
        self._expected[address] = name, within

    def create_connection(self, address: tuple[str, int], timeout: float | None = None, **_: object) -> BufferedSocket:
        """A connection to ``address``, whose server has ``timeout`` seconds for each answer. What kazoo says about TLS
        is not needed: the context knows it all."""
        address = (address[0], address[1])
        timeout = _CONNECT_TIMEOUT if timeout is None else timeout
        name, within = self._expected.get(address, (address[0], timeout))
        sock = connect_socket(address, name, min(timeout, within), self.tls, self.shutdown)
        sock.settimeout(timeout)
        return BufferedSocket(sock)

    def select(
        self, rlist: Sequence[Any], wlist: Sequence[Any], xlist: Sequence[Any], timeout: float | None = None
    ) -> tuple[list[Any], list[Any], list[Any]]:
        """As `select.select`, without a new epoll object for each call. Raises OSError once the client has been
        stopped and its time is over."""
        known = all(isinstance(thing, BufferedSocket | WakeupSocketpair) for thing in (*rlist, *wlist))
        if not known or xlist or not (rlist or wlist):
            readable, writable, exceptional = super().select(rlist, wlist, xlist, timeout)
            return readable, writable, exceptional
        if not rlist and all(sock.has_room for sock in wlist):  # before each send
            return [], list(wlist), []
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        wakeups = [thing for thing in rlist if isinstance(thing, WakeupSocketpair)]
        while True:
            for thing in (*rlist, *wlist):
                if isinstance(thing, BufferedSocket):
                    thing.flush()
            # Only a wakeup ends the wait. Without one, look every now and then whether the client was stopped.
            wait = deadline - time.monotonic() if wakeups else min(deadline - time.monotonic(), STOP_CHECK_INTERVAL)
            ready = self._poll(rlist, wlist, wakeups, max(self.shutdown.limit(min(wait, 3600.0)), 0))
            if ready[0] or ready[1] or time.monotonic() >= deadline:
                return ready

    def _poll(
        self, rlist: Sequence[Any], wlist: Sequence[Any], wakeups: Sequence[WakeupSocketpair], timeout: float
    ) -> tuple[list[Any], list[Any], list[Any]]:
        poller = new_poller()
        for thing in {id(thing): thing for thing in (*rlist, *wlist)}.values():
            poller.register(thing, thing.wants if isinstance(thing, BufferedSocket) else select.POLLIN)
        has_input = any(thing.has_input for thing in rlist)
        may_sleep = [wakeup.begin_sleep() for wakeup in wakeups]  # each one has to be asked
        events: dict[int, int] = {}
        try:
            events.update(poller.poll(0 if has_input or not all(may_sleep) else math.ceil(timeout * 1000)))
        finally:
            for wakeup in wakeups:
                wakeup.end_sleep(woken=wakeup.fileno() in events)
        readable = [thing for thing in rlist if thing.has_input or (thing not in wakeups and thing.fileno() in events)]
        return readable, [sock for sock in wlist if sock.has_room], []

    def dispatch_callback(self, callback: Callback) -> None:
        """Call a watcher: at once where it never blocks, otherwise in kazoo's thread for callbacks."""
        if may_block(callback.func):
            super().dispatch_callback(callback)
            return
        try:
            callback.func(*callback.args)
        except Exception:
            _log.exception("a watcher failed")

    def start(self) -> None:
        self.shutdown.clear()
        super().start()
        atexit.unregister(self.stop)  # `_client` has one that waits for no callback

    def stop(self) -> None:
        """Stop the threads that run callbacks. One that is in the middle of a callback may go on for a while."""
        if self.running:
            inside = threading.current_thread() in self._workers
            stopping = self.spawn(super().stop)
            if not inside:
                stopping.join(_JOIN_TIMEOUT)

    def forget(self) -> None:
        """In a forked child: the threads are the parent's, and a lock may be held by one of them for ever."""
        self.__init__(self.tls)  # type: ignore[misc]  # a fresh one, which the client already has


def never_blocks(callback: F) -> F:
    """Say that a watch callback never blocks: our handler calls it on the connection's thread, before any later answer
    is told. (Kazoo's own handler goes on calling it on its callback thread.)"""
    callback.never_blocks = True  # type: ignore[attr-defined]
    return callback


def may_block(callback: Callable[..., object]) -> bool:
    return not getattr(callback, "never_blocks", False)


_WAKEUP: Final = b"\0"


class WakeupSocketpair:
    """Wakes the connection's thread when a request was queued: both ends of what kazoo has a pair of sockets for.

    Wakeups are only counted. A byte is sent only where the thread sleeps, or is about to: so a wakeup costs next to
    nothing while the thread is busy, and never blocks, however long nobody reads.

    No wakeup is lost: it is counted *before* it is looked whether the thread sleeps, and the thread says that it sleeps
    *before* it looks at the count. Whichever comes first, one of the two sees the other.
    """

    def __init__(self) -> None:
        self._inside, self._outside = socket.socketpair()
        self._inside.setblocking(False)
        self._outside.setblocking(False)
        self._wakeups: deque[int] = deque()
        self._asleep = False

    @property
    def sleeps(self) -> bool:
        """The thread is in its poll, or about to be, and has seen all that was queued before."""
        return self._asleep

    def send(self, data: bytes) -> int:
        """Wake the thread. Any thread may; raises OSError when the pair is closed.

        A signal handler may raise at any of these lines: either the wakeup is whole then, or there is none.
        """
        try:
            self._wakeups.extend(data)
        finally:
            if self._asleep:
                try:  # noqa: SIM105  # with each request; suppress() costs more than the rest
                    self._outside.send(_WAKEUP)
                except BlockingIOError:  # full: one byte is enough
                    pass
        return len(data)

    # --- the connection's thread ---------------------------------------------------------------------------------

    @property
    def has_input(self) -> bool:
        """There was a wakeup."""
        return bool(self._wakeups)

    def recv(self, size: int) -> bytes:
        """Take one wakeup; as with a socket that does not block, OSError where there is none."""
        try:
            self._wakeups.popleft()
        except IndexError:
            raise BlockingIOError from None
        return _WAKEUP

    def drain(self) -> None:
        """Take all wakeups. Look for what is queued afterwards, never before."""
        self._wakeups.clear()

    def begin_sleep(self) -> bool:
        """Say that the thread is going to sleep on `fileno`; tells whether it may. `end_sleep` must follow."""
        self._asleep = True
        return not self._wakeups

    def end_sleep(self, *, woken: bool) -> None:
        """The thread is awake; ``woken``: a byte was sent."""
        self._asleep = False
        if woken:
            try:  # noqa: SIM105  # with each request, as above
                self._inside.recv(4096)
            except BlockingIOError:
                pass

    def fileno(self) -> int:
        return self._inside.fileno()

    def close(self) -> None:
        """As each end of a pair is closed."""
        self._inside.close()
        self._outside.close()
