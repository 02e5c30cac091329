"""Shared fixtures for the lock tests: clients of a real ZooKeeper server, and fault injection."""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.protocol.states import Callback

import zkfence
from tests.tools.sessions import end_session
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock
from zkfence._core._operations import Batch, ConnectionLost, Create, Effect, PastHolder, Replies, WaitChanged
from zkfence._locks import _lock
from zkfence._locks._lock import _Lock
from zkfence._session._driver import Driver
from zkfence.testing import LocalEnsemble


@pytest.fixture
def connect(zkfence_ensemble: LocalEnsemble) -> Iterator[Callable[..., zkfence.Client]]:
    """Yield a factory for clients of the test server. The clients are closed at teardown."""
    with ExitStack() as stack:
        yield lambda path="", **options: stack.enter_context(
            zkfence.connect(zkfence_ensemble.hosts + path, **{"session_timeout": 30.0, **options})
        )


@pytest.fixture
def zk(connect: Callable[..., zkfence.Client]) -> zkfence.Client:
    return connect()


@pytest.fixture
def other_zk(connect: Callable[..., zkfence.Client]) -> zkfence.Client:
    return connect()


class Nodes:
    """Helper that lists a lock's ZooKeeper nodes directly."""

    def __init__(self, zk: KazooClient, namespace: str) -> None:
        self._zk = zk
        self._namespace = namespace

    def epochs(self, component: str) -> list[int]:
        path = f"{self._namespace}/locks/{component}"
        try:
            return sorted(int(name) for name in self._zk.get_children(path))
        except NoNodeError:
            return []

    def contenders(self, component: str) -> list[str]:
        path = f"{self._namespace}/locks/{component}"
        found: list[str] = []
        for epoch in self.epochs(component):
            with suppress(NoNodeError):  # the lock may be deleted concurrently
                names = sorted(self._zk.get_children(f"{path}/{epoch}"), key=lambda name: name[-10:])  # by sequence
                found += [f"{path}/{epoch}/{name}" for name in names]
        return found


@pytest.fixture
def nodes(connect: Callable[..., zkfence.Client], zkfence_namespace: str) -> Nodes:
    return Nodes(connect(), zkfence_namespace)


def break_connection(client: KazooClient) -> None:
    """Shut down the client's socket to simulate a network failure. The client may reconnect immediately."""
    with socket.socket(fileno=os.dup(client._connection._socket.fileno())) as connection:
        connection.shutdown(socket.SHUT_RDWR)


@pytest.fixture(name="end_session")
def end_session_fixture(zkfence_ensemble: LocalEnsemble) -> Callable[[KazooClient], None]:
    return lambda client: end_session(client, zkfence_ensemble.hosts)


def watched_by(client: KazooClient) -> set[str]:
    """Return the paths of the contender nodes that the client watches."""
    return {path for path in list(client._data_watchers) if "/locks/" in path}


def cached_state_of(lock):
    return lock._session.cache.lock(lock._lock_path)


def force_slow_path(lock: FencedLock) -> None:
    """Force the next acquisition to read the queue in additional round trips."""
    cached_state_of(lock).older_epochs_empty = False


def contender_in(effect: Effect) -> Create | None:
    """Return the effect's request to create a contender node, or None if it has none."""
    first = effect.operations[0] if isinstance(effect, Batch) else None
    return first if isinstance(first, Create) and first.contender else None


class Faults:
    """Fault injection settings for the driver of subsequent acquisitions. Only the driver is patched."""

    def __init__(self) -> None:
        self.lost_replies = 0  # number of creates to apply, dropping the response
        self.lost_requests = 0  # number of creates to drop before they are sent
        self.raise_at: int | None = None  # zero-based index of the effect that raises `error`
        self.error: BaseException = KeyboardInterrupt()
        self.after_sending = True  # raise `error` after sending the requests, rather than before
        self.effects: list[Effect] = []
        self.before: Callable[[Effect], None] = lambda effect: None  # hook called before each effect

    def driver(self, base: type[Driver]) -> type[Driver]:
        faults = self

        class FaultyDriver(base):  # type: ignore[misc,valid-type]
            def _do(self, effect: Effect) -> Replies | set[str] | None:
                number = len(faults.effects)
                faults.effects.append(effect)
                if number == faults.raise_at and not faults.after_sending:
                    raise faults.error
                faults.before(effect)
                create = contender_in(effect)
                if create and faults.lost_requests:
                    faults.lost_requests -= 1
                    assert isinstance(effect, Batch)
                    return Replies(self._session.now(), (ConnectionLost(),) * len(effect.operations))
                response: Replies | set[str] | None = super()._do(effect)
                if number == faults.raise_at:
                    raise faults.error
                if create and faults.lost_replies:
                    faults.lost_replies -= 1
                    assert isinstance(response, Replies)
                    return Replies(response.sent_at, (ConnectionLost(),) * len(response.results))
                return response

        return FaultyDriver


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Iterator[Faults]:
    faults = Faults()
    monkeypatch.setattr(_lock, "Driver", faults.driver(_lock.Driver))
    yield faults
    assert not faults.lost_requests, "the test sent no create that could be lost"


@pytest.fixture
def in_background() -> Iterator[Callable[[Callable[[], Any]], Background]]:
    started: list[Background] = []

    def start(work: Callable[[], Any]) -> Background:
        started.append(Background(work))
        return started[-1]

    yield start
    for background in started:
        background.thread.join(TIMEOUT)
        assert not background.thread.is_alive(), "a background thread did not finish"


class Background:
    """Background thread that runs a function and captures its result or exception."""

    def __init__(self, work: Callable[[], Any]) -> None:
        self._work = work
        self._result: Any = None
        self._error: BaseException | None = None
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        try:
            self._result = self._work()
        except BaseException as error:
            self._error = error

    @property
    def done(self) -> bool:
        return not self.thread.is_alive()

    def result(self) -> Any:
        self.thread.join(TIMEOUT)
        assert self.done, "not finished in time"
        if self._error is not None:
            raise self._error
        return self._result


@pytest.fixture
def lock(zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    return FencedLock(zk, "a", namespace=zkfence_namespace)


@pytest.fixture
def other(other_zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    """Return a second lock object with the same name as `lock`, in a separate session."""
    return FencedLock(other_zk, "a", namespace=zkfence_namespace)


class Acquirer:
    """State of one lock acquisition that runs in a background thread."""

    def __init__(self, lock: _Lock) -> None:
        self.lock = lock
        self.is_blocked = False
        self.was_woken = False
        self.acquiring: Background

    @property
    def granted(self) -> bool:
        return self.acquiring.done

    @property
    def grant(self) -> zkfence.Grant:
        grant: zkfence.Grant = self.acquiring.result()
        return grant

    def release(self) -> None:
        self.grant.release()


class LockQueue:
    """Helper that queues acquisitions in a fixed order and tracks which of them are blocked."""

    def __init__(self, base: type[Driver]) -> None:
        self.acquirers: list[Acquirer] = []
        self._current = threading.local()
        current = self._current
        changing = threading.Lock()  # ensures that an acquirer with a pending event never counts as blocked

        class WatchedDriver(base):  # type: ignore[misc,valid-type]
            _acquirer: Acquirer | None = None

            def changed(self, path: str, *past_holder: PastHolder | None) -> None:
                with changing:
                    if self._acquirer is not None:
                        self._acquirer.is_blocked = False  # clear it here, as the thread may wake up late
                    super().changed(path, *past_holder)

            def _do(self, effect: Effect) -> Replies | set[str] | None:
                acquirer: Acquirer | None = getattr(current, "acquirer", None)
                if acquirer is None or not isinstance(effect, WaitChanged):
                    return super()._do(effect)  # type: ignore[no-any-return]
                with changing:
                    self._acquirer = acquirer
                    acquirer.is_blocked = not self._fired
                try:
                    return super()._do(effect)  # type: ignore[no-any-return]
                finally:
                    acquirer.is_blocked = False
                    acquirer.was_woken = True

        self.driver = WatchedDriver

    def enqueue(self, lock: _Lock, *, timeout: float = TIMEOUT) -> Acquirer:
        """Start acquiring the lock in a thread, and return once it is granted or blocked."""
        acquirer = Acquirer(lock)

        def acquire() -> zkfence.Grant:
            self._current.acquirer = acquirer
            return lock.acquire(timeout=timeout)

        acquirer.acquiring = Background(acquire)
        self.acquirers.append(acquirer)
        self.settle(acquirer)
        return acquirer

    def settle(self, *acquirers: Acquirer) -> None:
        """Deliver pending watch events, then wait until each acquirer (default: all) is granted or blocked."""
        acquirers = acquirers or tuple(self.acquirers)
        for client in {acquirer.lock._session.client for acquirer in acquirers}:
            deliver_events(client)
        for acquirer in acquirers:
            eventually(
                lambda acquirer=acquirer: acquirer.granted or acquirer.is_blocked, "the acquirer is granted or blocked"
            )


def deliver_events(client: KazooClient) -> None:
    """Wait until the client has run the callbacks of all watches that have fired so far."""
    delivered = threading.Event()
    client.exists("/")  # ZooKeeper delivers pending events before later responses
    client.handler.dispatch_callback(Callback("watch", delivered.set, ()))
    assert delivered.wait(TIMEOUT)


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Iterator[LockQueue]:
    queue = LockQueue(_lock.Driver)
    monkeypatch.setattr(_lock, "Driver", queue.driver)
    yield queue
    for acquirer in queue.acquirers:
        acquirer.acquiring.thread.join(TIMEOUT)
        assert acquirer.acquiring.done, "a queued acquisition did not finish"
