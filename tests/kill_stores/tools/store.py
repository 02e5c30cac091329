"""Base classes for the stores used in the crash tests."""

from tests.kill_stores.tools.history import Number
from tests.kill_stores.tools.writer import Load
from zkfence_receivers.testing._server import LocalServer


class Store:
    """A store under test, usable between `start` and `close`."""

    def load(self) -> Load:
        """Return the workload for the writer processes."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the store."""

    def kill(self) -> None:
        """Kill the store with SIGKILL. Not called for embedded stores, whose writers are killed instead."""

    def restart(self) -> None:
        """Restart the store on its existing data and wait until it responds."""

    def close(self) -> None:
        """Shut down the store."""

    def journal(self) -> set[Number] | None:
        """Return the batches recorded in the store, or ``None`` if it does not support batches."""
        return None

    @property
    def is_embedded(self) -> bool:
        """Whether the store runs inside the writer processes instead of in a server."""
        return type(self).kill is Store.kill


class ServerStore(Store):
    """A store that runs as a separate server process."""

    def __init__(self, server: LocalServer) -> None:
        self._server = server

    def start(self) -> None:
        self._server.start()

    def kill(self) -> None:
        self._server.kill()

    def restart(self) -> None:
        self._server.restart()

    def close(self) -> None:
        self._server.close()
