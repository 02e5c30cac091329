"""A proxy that splits reads from writes, as Pgpool-II does. Both servers must trust their clients."""

import contextlib
import re
import socket
import socketserver
import threading
from typing import Self

_READ = re.compile(rb"(/\*.*?\*/ )?\s*SELECT(?!.*write_next)", re.DOTALL)


class Splitter(socketserver.ThreadingTCPServer):
    """Sends each SELECT outside a transaction to the standby. With ``obeys_hint``, it knows Pgpool-II's comment."""

    daemon_threads = True

    def __init__(self, primary: int, standby: int, *, obeys_hint: bool) -> None:
        super().__init__(("127.0.0.1", 0), _Session)
        self.ports, self.obeys_hint = (primary, standby), obeys_hint
        self.dsn = f"host=127.0.0.1 port={self.server_address[1]} user=postgres sslmode=disable gssencmode=disable"

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()


class _Session(socketserver.BaseRequestHandler):
    """Forwards one batch at a time, up to a Query or Sync message, and then its responses, up to ReadyForQuery."""

    server: Splitter

    def handle(self) -> None:
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            primary, standby = (
                stack.enter_context(socket.create_connection(("127.0.0.1", port))) for port in self.server.ports
            )
            startup = _read(self.request, 4)
            _exchange(standby, startup)
            responses = _exchange(primary, startup)
            while True:
                self.request.sendall(responses)
                batch = [_read(self.request)]
                while batch[-1][:1] not in b"QS":
                    batch.append(_read(self.request))
                query = next((each[5:].lstrip(b"\0") for each in batch if each[:1] in b"PQ"), b"")
                pinned = self.server.obeys_hint and query.startswith(b"/*NO LOAD BALANCE*/")
                plain = responses.endswith(b"I") and _READ.match(query) and not pinned
                responses = _exchange(standby if plain else primary, b"".join(batch))


def _exchange(server: socket.socket, request: bytes) -> bytes:
    server.sendall(request)
    responses = [_read(server)]
    while responses[-1][:1] != b"Z":
        responses.append(_read(server))
    return b"".join(responses)


def _read(source: socket.socket, header_size: int = 5) -> bytes:
    header = source.recv(header_size, socket.MSG_WAITALL)
    if len(header) < header_size:
        raise ConnectionResetError
    size = int.from_bytes(header[-4:]) - 4
    return header + (source.recv(size, socket.MSG_WAITALL) if size else b"")
