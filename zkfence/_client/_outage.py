"""A client without a connection: what its log says of it, and how its session is given up."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import Final

from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionDropped, SessionExpiredError
from kazoo.protocol.connection import AUTH_XID, PING_XID, ConnectionHandler
from kazoo.protocol.serialization import Auth, CloseInstance, Connect, PingInstance

from .._logging import get_logger
from ._session_timeout import session_timeout_of

_log: Final = get_logger()
_REMINDER: Final = 60.0  # seconds from one line of the log to the next
_UNREST: Final = 5.0  # seconds after an outage in which the next one is no news
PATIENCE: Final = 4 / 3  # session timeouts without a connection; as Java's client has it


class Outage:
    """The time without a connection. The log has a line when it begins, one when it ends, and one now and then; kazoo
    would write one for each try, several a second."""

    def __init__(self, client: KazooClient) -> None:
        self._client = client
        self._since: float | None = None
        self._next_line = -math.inf
        self._is_told = self._has_tls_error = False

    @property
    def seconds(self) -> float:
        """How long it has lasted."""
        return 0.0 if self._since is None else time.monotonic() - self._since

    def begins(self) -> None:
        """There is no connection, or none any more."""
        if self._since is None:
            self._since = time.monotonic()
            if not self._client._session_id:  # whoever starts the client waits, and will be told
                self._next_line = self._since + _REMINDER

    def goes_on(self, why: str, *, is_tls_error: bool = False) -> None:
        """The connection was lost, or an attempt has failed. A TLS error rarely passes, so the first is not delayed."""
        self.begins()
        is_news = is_tls_error and not self._has_tls_error and bool(self._client._session_id)
        self._has_tls_error |= is_tls_error
        if (is_news or time.monotonic() >= self._next_line) and not self._client._stopped.is_set():
            self._next_line = time.monotonic() + _REMINDER
            self._is_told = True
            lasting = f" for {self.seconds:.0f} s" if self.seconds >= 1 else ""
            self._client.logger.warning("no connection to ZooKeeper%s: %s", lasting, why)

    def ends(self, server: str) -> None:
        self._next_line = time.monotonic() + _UNREST if self._is_told else -math.inf
        if self._is_told:
            self._client.logger.warning("reconnected to ZooKeeper after %.0f s: %s", self.seconds, server)
        self._since, self._is_told, self._has_tls_error = None, False, False

    @property
    def outlasts_session(self) -> bool:
        """Nothing can be held in the client's session any more, whether it lives or not."""
        client = self._client
        return bool(client._session_id) and self.seconds > session_timeout_of(client, None).seconds * PATIENCE


def end_session(connection: ConnectionHandler, host: str, address: tuple[str, int]) -> None:
    """End the session of a client that this server has just refused. Raises SessionExpiredError once it is over, or
    what keeps the server from telling; ConnectionDropped, too, where it was only not serving yet.

    Servers refuse whoever has seen a later transaction than they know. One of them may only lag; but where ZooKeeper
    was restored or made anew, all of them do so, for good. So this one is asked by somebody who has seen nothing. A
    session that lives is not taken up again: in a backup it may own nodes that its client has deleted since.
    """
    client = connection.client
    timeout = client._session_timeout / 1000 / len(client.hosts)
    connection._socket.close()
    with connection._socket_error_handling():
        connection._socket = connection.handler.create_connection(address, timeout)
        connection._socket.setblocking(False)
    request = Connect(0, 0, client._session_timeout, client._session_id or 0, client._session_passwd, False)
    answer, _ = connection._invoke(timeout, request)
    if answer.time_out > 0:
        seen = client.last_zxid
        if connection.sasl_options is not None:  # a server that requires authentication rejects even a ping without it
            connection._authenticate_with_sasl(host, timeout)
        for scheme, credential in list(client.auth_data):
            connection._invoke(timeout, Auth(0, scheme, credential), xid=AUTH_XID)
        client.last_zxid = seen
        if (connection._invoke(timeout, PingInstance, xid=PING_XID) or 0) >= seen:
            raise ConnectionDropped("the server has just started serving")  # and takes the session up next time
        with suppress(Exception):  # whatever keeps it from being ended: left alone, it ends by itself
            connection._invoke(timeout, CloseInstance, xid=1)
    _log.warning(
        "ZooKeeper's data is older than what this client has seen, so it was probably restored or rebuilt. Starting a "
        "new session. If stores reject its tokens, see `zkfence docs repair`"
    )
    raise SessionExpiredError("ZooKeeper was rolled back")
