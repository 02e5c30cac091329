"""Accessors for the private KazooClient attributes that sessions need."""

import fcntl
import termios
from array import array
from collections.abc import Callable, Collection
from contextlib import suppress

from kazoo.client import KazooClient
from kazoo.protocol.states import KazooState

from .._clock import started_at


def submit(client: KazooClient, request: object, result: object) -> None:
    """Queue a request. ``result`` receives the response on the connection's thread."""
    client._call(request, result)


def was_stopped(client: KazooClient) -> bool:
    return client._stopped.is_set()


def logs_in(client: KazooClient) -> bool:
    return bool(client.auth_data or client._connection.sasl_options)


def thread_started_at(client: KazooClient) -> float:
    """Return a lower bound for the start time of the client's connection thread, or ``-inf`` if it is unknown."""
    return started_at(client._connection._connection_routine)


def watchers_of(client: KazooClient, path: str) -> Collection[object]:
    """Return the data watches on a server path whose event has not been read yet."""
    return client._data_watchers.get(path, ())


def xid_listener(client: KazooClient) -> Callable[[str], None]:
    """Return a state listener that preserves the request counter (xid), which kazoo resets for each connection.

    A server matches a commit to a pending write by session and xid. A write from the previous connection may be
    committed late, and a create with the same xid would then return another node's path.
    """
    last = 0

    def on_state_change(state: str) -> None:
        nonlocal last
        if state == KazooState.CONNECTED:  # nothing has been sent yet
            client._connection._xid = last
        else:
            last = client._connection._xid or 0

    return on_state_change


def wake_connection(client: KazooClient) -> None:
    """Wake the connection thread so that it checks the request queue.

    kazoo writes one wakeup byte per request. If Ctrl-C arrives after a request is queued but before its byte is
    written, every later request is sent one wakeup late. Extra bytes are harmless.
    """
    socket = client._connection._write_sock
    if socket is not None:
        socket.send(b"\0" * max(len(client._queue), 1))


def unread_wakeups(client: KazooClient) -> int:
    """Return the number of unread wakeup bytes of a plain KazooClient. At about 270, the next request blocks."""
    socket = client._connection._read_sock
    unread = array("i", [0])
    if socket is not None:
        with suppress(OSError, ValueError):  # the socket is being closed
            fcntl.ioctl(socket, termios.FIONREAD, unread)
    return unread[0]
