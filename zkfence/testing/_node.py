"""One ZooKeeper server of a local ensemble."""

import contextlib
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

from zkfence_receivers.testing._process import ProcessState, ServerProcess
from zkfence_receivers.testing._server import LOOPBACK

type Role = Literal["leader", "follower", "standalone"]
_ROLES: Final[dict[str, Role]] = {"leader": "leader", "follower": "follower", "standalone": "standalone"}
_PROBE_TIMEOUT: Final = 1.0


class LocalNode:
    """One server of a `LocalEnsemble`, obtained from ``ensemble.nodes``. Not thread-safe."""

    def __init__(self, process: ServerProcess, port: int, command: Sequence[str | Path]) -> None:
        self._process = process
        self._port = port
        self._command = command

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} {self.address} {self._process.state.value}>"

    @property
    def name(self) -> str:
        """The server name, such as ``node-1``."""
        return self._process.name

    @property
    def port(self) -> int:
        """The client port, which stays the same across restarts."""
        return self._port

    @property
    def address(self) -> str:
        """The client address, in the form ``127.0.0.1:port``."""
        return f"{LOOPBACK}:{self._port}"

    @property
    def folder(self) -> Path:
        """The directory that contains ``zoo.cfg``, the log, and ``data`` (transaction logs and snapshots)."""
        return self._process.folder

    @property
    def running(self) -> bool:
        """Whether the server process exists, even if it is paused."""
        return self._process.running

    @property
    def pid(self) -> int:
        """The process ID. Raises `ServerFailed` if the server is not running."""
        return self._process.pid

    def role(self) -> Role | None:
        """Return the role that the server reports: ``"leader"``, ``"follower"`` or ``"standalone"``.

        ``None`` if it is paused, down or without a quorum. A former leader can briefly report a stale role after a
        pause or partition; `LocalEnsemble.leader` returns the current leader.
        """
        return _ROLES.get(self._query_field("srvr", "Mode: "))

    def pause(self) -> None:
        """Send SIGSTOP and wait until the server is paused. Connections stay open but get no response."""
        self._process.pause()

    def resume(self) -> None:
        """Resume a paused server with SIGCONT."""
        self._process.resume()

    def kill(self) -> None:
        """Kill the server with SIGKILL, even if it is paused, preserving its data for `restart`."""
        self._process.kill()

    def stop(self) -> None:
        """Shut down the server with SIGTERM, preserving its data for `restart`."""
        self._process.stop()

    def restart(self, *, timeout: float = 60.0) -> None:
        """Restart the server with the same data and ports, stopping it first if necessary.

        It may not have joined a quorum when this returns; see `wait_until_serving`.
        """
        self.stop()
        self.start()
        self.wait_until_up(timeout)

    def wait_until_serving(self, timeout: float = 30.0) -> None:
        """Wait until the server accepts clients. Raises `ServerFailed` if it exits or times out."""
        self._process.wait_until_ready(lambda _: self.role() is not None, timeout)

    def start(self) -> None:
        """Start the process without waiting for it."""
        self._process.start(self._command)

    def wait_until_up(self, timeout: float = 60.0) -> None:
        """Wait until the server responds, with or without a quorum. Raises `ServerFailed` if it exits or times out."""
        # Compare the working directory, because another server that took the port would also respond.
        self._process.wait_until_ready(lambda _: self._query_field("envi", "user.dir=") == str(self.folder), timeout)

    def log_tail(self) -> str:
        """Return the last lines logged since the most recent start."""
        return self._process.log_tail()

    def epoch(self) -> int:
        """Return the latest leader epoch known to the server, or 0 if it does not respond."""
        zxid = self._query_field("srvr", "Zxid: ")
        return int(zxid, 16) >> 32 if zxid else 0

    def _query_field(self, word: str, label: str) -> str:
        """Send a four-letter word and return the value after ``label`` in the response, or an empty string."""
        for line in self._send_command(word).splitlines():
            if line.startswith(label):
                return line.removeprefix(label).strip()
        return ""

    def _send_command(self, word: str) -> str:
        if self._process.state is not ProcessState.RUNNING:
            return ""
        response = b""
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, self._port), _PROBE_TIMEOUT) as server:
            server.sendall(word.encode())
            while chunk := server.recv(65536):
                response += chunk
        return response.decode(errors="replace")
