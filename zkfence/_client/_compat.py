"""Checks the installed kazoo for the private attributes that this package uses."""

from __future__ import annotations

import inspect
import struct
from typing import Final

import kazoo
from kazoo.client import KazooClient
from kazoo.protocol import connection, serialization

# Versions whose source was reviewed and tested. Any other version may behave differently, even if its names match.
KNOWN_VERSIONS: Final = ("2.11",)

_METHODS: Final[dict[str, tuple[str, ...]]] = {
    "_authenticate_with_sasl": ("host", "timeout"),
    "_connect": ("host", "hostip", "port"),
    "_connect_attempt": ("host", "hostip", "port", "retry"),
    "_expand_client_hosts": (),
    "_invoke": ("timeout", "request", "xid"),
    "_read_watch_event": ("buffer", "offset"),
    "_server_pinger": (),
    "_socket_error_handling": (),
    "close": (),
    "stop": ("timeout",),
    "zk_loop": (),
}
_LOOP_METHODS: Final[dict[str, tuple[str, ...]]] = {
    "_read_response": ("header", "buffer", "offset"),
    "_read_socket": ("read_timeout",),
    "_send_ping": ("connect_timeout",),
}
_CONSTANTS: Final = "AUTH_XID CLOSE_RESPONSE PING_XID WATCH_XID _CONNECTION_DROP _SESSION_EXPIRED"
_CONNECTION_ATTRIBUTES: Final = (
    "_connection_routine _read_sock _ro_mode _rw_server _socket _write_sock _xid ping_outstanding retry_sleeper "
    "sasl_options"
)
_CLIENT_ATTRIBUTES: Final = (
    "_call _child_watchers _conn_retry _connection _data_watchers _live _pending _queue _reset_session _session_id "
    "_session_passwd _session_timeout _state _stopped _writer_stopped last_zxid"
)


def incompatibilities() -> list[str]:
    """Return the reasons to use kazoo's loop instead of `BatchingConnection`."""
    found = _changed(_LOOP_METHODS)
    version = str(kazoo.__version__)
    if not any(version == known or version.startswith(f"{known}.") for known in KNOWN_VERSIONS):
        found.append(f"version {version} is not {' or '.join(KNOWN_VERSIONS)}")
    if getattr(serialization.ReplyHeader, "_fields", ()) != ("xid", "zxid", "err"):
        found.append("ReplyHeader(xid, zxid, err)")
    return found


def _changed(methods: dict[str, tuple[str, ...]]) -> list[str]:
    found = []
    for name, parameters in methods.items():
        method = getattr(connection.ConnectionHandler, name, None)
        if method is None or tuple(inspect.signature(method).parameters)[1:] != parameters:
            found.append(f"ConnectionHandler.{name}({', '.join(parameters)})")
    return found


def _removes_fired_watches(client: KazooClient) -> bool:
    """Return whether kazoo unregisters a fired watch before its callback runs. Cache invalidation relies on this."""
    client._stopped.clear()
    client._data_watchers["/"].add(lambda event: None)
    deleted, connected = 2, 3
    client._connection._read_watch_event(struct.pack("!iii", deleted, connected, 1) + b"/", 0)
    return not client._data_watchers.get("/")


def check_kazoo() -> None:
    """Raise `ImportError` if kazoo lacks a private attribute that zkfence needs even when it uses kazoo's I/O loop."""
    client = KazooClient()  # never started
    missing = _changed(_METHODS)
    for label, owner, names in (
        ("connection", connection, _CONSTANTS),
        ("KazooClient", client, _CLIENT_ATTRIBUTES),
        ("ConnectionHandler", getattr(client, "_connection", None), _CONNECTION_ATTRIBUTES),
    ):
        missing += [f"{label}.{name}" for name in names.split() if not hasattr(owner, name)]
    if not missing and not _removes_fired_watches(client):
        missing.append("immediate removal of fired watches")
    if missing:
        raise ImportError(
            f"zkfence cannot use kazoo {kazoo.__version__}, which lacks {', '.join(missing)}. Upgrade zkfence, or run "
            f"pip install 'kazoo=={KNOWN_VERSIONS[-1]}.*'"
        )
