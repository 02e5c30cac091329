"""Rereads certificates and secret files before each reconnect, because they are renewed while a client runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ssl import SSLContext
from typing import Protocol

from ._server_search import SearchingConnection


class CredentialSource(Protocol):
    """Both methods read their files on every call."""

    def tls_context(self) -> SSLContext | None: ...

    def credentials(self) -> tuple[Sequence[tuple[str, str]], Mapping[str, str] | None]: ...


class CredentialReloader:
    def __init__(self, source: CredentialSource, auth: Sequence[tuple[str, str]]) -> None:
        self._source = source
        self._auth = auth
        self._last_error = ""

    def reload(self, connection: SearchingConnection) -> None:
        """Keeps the previous credentials if a file is unusable: a renewal may have replaced only some of them yet."""
        try:
            tls, (auth, sasl) = self._source.tls_context(), self._source.credentials()
        except (OSError, ValueError) as error:
            if str(error) != self._last_error:
                connection.logger.warning("cannot reload the ZooKeeper credentials, using the previous ones: %s", error)
            self._last_error = str(error)
            return
        self._last_error = ""
        connection.handler.tls = tls
        if sasl:
            connection.sasl_options = dict(sasl)  # kazoo modifies it
        if auth != self._auth:  # credentials from add_auth() stay
            connection.client.auth_data.difference_update(self._auth)
            connection.client.auth_data.update(each for each in auth if each[0] != "sasl")
            self._auth = auth
