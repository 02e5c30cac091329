"""Fixtures for the client tests: clients, a fault-injecting proxy and unresponsive servers."""

import contextlib
import selectors
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

import zkfence
from zkfence.testing import LocalEnsemble


@pytest.fixture
def connect(zkfence_ensemble: LocalEnsemble) -> Iterator[Callable[..., zkfence.Client]]:
    """Yield a factory for clients of the shared server, or of ``hosts``. They are closed after the test."""
    with ExitStack() as stack:
        yield lambda hosts="", **options: stack.enter_context(
            zkfence.connect(hosts or zkfence_ensemble.hosts, **options)
        )


@pytest.fixture
def zk(connect: Callable[..., zkfence.Client]) -> zkfence.Client:
    return connect()


@pytest.fixture(scope="session")
def dedicated_ensemble() -> Iterator[LocalEnsemble]:
    with LocalEnsemble(durable=False) as ensemble:
        yield ensemble


@pytest.fixture
def killable(dedicated_ensemble: LocalEnsemble) -> Iterator[LocalEnsemble]:
    """Yield a running server that the test may pause or kill."""
    (server,) = dedicated_ensemble.nodes
    if not server.running:
        server.restart()
        server.wait_until_serving()
    yield dedicated_ensemble
    if server.running:
        server.resume()


class Proxy:
    """A TCP proxy that can fragment or truncate the server's responses."""

    def __init__(self, port: int, *, family: socket.AddressFamily = socket.AF_INET) -> None:
        self.chunk_size: int | None = None  # if set, deliver responses in packets of this many bytes
        self.cut_after: int | None = None  # if set, close the connection after this many more response bytes
        self._target = ("127.0.0.1", port)
        self._listener = socket.create_server(("::1" if family == socket.AF_INET6 else "127.0.0.1", 0), family=family)
        self.port: int = self._listener.getsockname()[1]
        self._closed = False
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    @property
    def hosts(self) -> str:
        return f"127.0.0.1:{self.port}"

    def close(self) -> None:
        self._closed = True
        for thread in self._threads:
            thread.join(60)
        self._listener.close()

    def _accept(self) -> None:
        self._listener.settimeout(0.02)
        while not self._closed:
            with contextlib.suppress(TimeoutError):
                client, _ = self._listener.accept()
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._threads.append(threading.Thread(target=self._serve, args=(client,)))
                self._threads[-1].start()

    def _serve(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError), socket.create_connection(self._target) as server:
            selector = selectors.DefaultSelector()
            with selector:
                selector.register(client, selectors.EVENT_READ)
                selector.register(server, selectors.EVENT_READ)
                while not self._closed:
                    for key, _ in selector.select(0.02):
                        data = key.fileobj.recv(65536)  # type: ignore[union-attr]
                        if not data:
                            return
                        if key.fileobj is client:
                            server.sendall(data)
                        elif not self._deliver(client, data):
                            return

    def _deliver(self, client: socket.socket, data: bytes) -> bool:
        if self.cut_after is not None:
            if len(data) >= self.cut_after:
                client.sendall(data[: self.cut_after])
                self.cut_after = None
                return False
            self.cut_after -= len(data)
        for start in range(0, len(data), self.chunk_size or len(data)):
            client.sendall(data[start : start + (self.chunk_size or len(data))])
        return True


@pytest.fixture
def proxy(zkfence_ensemble: LocalEnsemble) -> Iterator[Proxy]:
    with contextlib.closing(Proxy(zkfence_ensemble.nodes[0].port)) as proxy:
        yield proxy


@pytest.fixture
def proxy6(zkfence_ensemble: LocalEnsemble) -> Iterator[Proxy]:
    """Yield a proxy that listens on ::1."""
    with contextlib.closing(Proxy(zkfence_ensemble.nodes[0].port, family=socket.AF_INET6)) as proxy:
        yield proxy


@pytest.fixture
def blackhole() -> Iterator[str]:
    """Yield an address at which connection attempts time out, because its listen backlog is full."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def hung_server() -> Iterator[str]:
    """Yield the address of a server that accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
