"""Tests for exhaustion of ZooKeeper's sequence counter on a real server, and for deletions during a rollover."""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import PurePosixPath
from typing import Any, Final

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError, NotEmptyError
from kazoo.recipe.lock import Lock as KazooLock

import zkfence
from tests.tools.counters import set_counters
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedReadLock
from zkfence._core._layout import CEILING, counter_path
from zkfence.testing import LocalEnsemble

from .conftest import Background, Nodes
from .test_tokens_across_processes import run, workers
from .tools.journal import Journal

RunInBackground = Callable[[Callable[[], Any]], Background]

LAST: Final = 2**31 - 1  # the counter sticks at this value, so later children repeat it
# Initial counter value for each test namespace.
COUNTERS: Final = {
    "ceiling": CEILING - 25,
    "shortly-before-the-end": LAST - 7,
    "the-end": LAST,
    "negative": -(2**31) + 10,
}
ROUNDS: Final = 6
RIVALS: Final = [f"rivals-{number}" for number in range(ROUNDS)]
DELETED: Final = [f"deleted-{number}" for number in range(ROUNDS)]
NAMESPACE: Final = "/ends"


@pytest.fixture(scope="module")
def ensemble() -> Iterator[LocalEnsemble]:
    """Start a dedicated server whose sequence counters are preset near or beyond their limit."""
    with LocalEnsemble(durable=False) as ensemble:
        with zkfence.connect(ensemble.hosts) as client:
            counters = {open_lock(client, f"/{name}", "a"): number for name, number in COUNTERS.items()}
            counters |= {open_lock(client, f"/{name}-x", "a"): number for name, number in COUNTERS.items()}
            counters |= {open_lock(client, NAMESPACE, name): LAST for name in (*RIVALS, *DELETED)}
            counters["/kazoo"] = LAST
            client.create("/kazoo")
        set_counters(ensemble, counters)
        yield ensemble


def open_lock(client: zkfence.Client, namespace: str, name: str) -> str:
    """Create a lock and return its counter path."""
    with FencedLock(client, name, namespace=namespace) as grant:
        return str(PurePosixPath(grant.path).parent)


@pytest.fixture
def clients(ensemble: LocalEnsemble) -> Iterator[list[zkfence.Client]]:
    with ExitStack() as stack:
        yield [stack.enter_context(zkfence.connect(ensemble.hosts, session_timeout=20.0)) for _ in range(4)]


def run_concurrently(*work: Callable[[], object]) -> None:
    """Run the functions in threads that start together, and propagate any exception."""
    barrier = threading.Barrier(len(work))

    def wait_and(each: Callable[[], object]) -> Callable[[], object]:
        def start() -> object:
            barrier.wait()
            return each()

        return start

    for background in [Background(wait_and(each)) for each in work]:
        background.result()


@pytest.mark.slow
@pytest.mark.parametrize("name", COUNTERS)
def test_concurrent_sessions_survive_counter_overflow(name: str, clients: list[zkfence.Client]) -> None:
    namespace = f"/{name}"
    journal = Journal(clients[0], f"/journal/{name}")
    served: list[zkfence.Token] = []  # only appended to while holding the lock

    def contend(client: zkfence.Client) -> None:
        lock = FencedLock(client, "a", namespace=namespace)
        for _ in range(2):
            with lock.acquire(timeout=60) as grant:
                assert journal.enter(client, grant)
                served.append(grant.token)
                assert journal.enter(client, grant)

    run_concurrently(*(lambda client=client: contend(client) for client in clients for _ in range(5)))  # type: ignore[misc]
    assert len(served) == 40, "every contender is served"
    assert served == sorted(set(served)), "tokens are unique and increasing"
    assert journal.check() == served
    assert all(token.sequence < CEILING for token in served)
    assert {token.epoch for token in served} == ({1, 2} if name == "ceiling" else {2}), "the lock rolled over once"
    nodes = Nodes(clients[0], namespace)
    assert nodes.contenders("a") == []
    assert nodes.epochs("a") == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ceiling", "shortly-before-the-end"])
def test_concurrent_processes_survive_counter_overflow(name: str, ensemble: LocalEnsemble) -> None:
    namespace = f"/{name}-x"
    with workers(ensemble.hosts, namespace) as started, ensemble.client() as zk:
        held = run(started, 2)
        assert Nodes(zk, namespace).contenders("a") == []
    tokens = [zkfence.Token(token) for token, _, _ in held]
    assert tokens == sorted(set(tokens))
    assert {token.epoch for token in tokens} == ({1, 2} if name == "ceiling" else {2})


@pytest.mark.parametrize("name", RIVALS)
def test_concurrent_rollovers_create_one_epoch(name: str, clients: list[zkfence.Client]) -> None:
    nodes = Nodes(clients[2], NAMESPACE)
    (before,) = nodes.epochs(name)
    issued = int(clients[2].get(f"{NAMESPACE}/epoch")[0])
    tokens: list[zkfence.Token] = []

    def acquire(client: zkfence.Client) -> None:
        with FencedLock(client, name, namespace=NAMESPACE).acquire(timeout=60) as grant:
            tokens.append(grant.token)

    run_concurrently(*(lambda client=client: acquire(client) for client in clients[:2]))  # type: ignore[misc]
    assert [(token.epoch, token.sequence) for token in tokens] == [(issued + 1, 0), (issued + 1, 1)]
    assert nodes.epochs(name) == [before, issued + 1]
    assert int(clients[2].get(f"{NAMESPACE}/epoch")[0]) == issued + 1
    assert nodes.contenders(name) == []


@pytest.mark.parametrize("name", DELETED)
def test_deletion_during_rollover_preserves_token_order(name: str, clients: list[zkfence.Client]) -> None:
    path = f"{NAMESPACE}/locks/{name}"
    journal = Journal(clients[2], f"/journal/{name}")
    (before,) = Nodes(clients[2], NAMESPACE).epochs(name)
    whole = DELETED.index(name) % 2 == 0

    def acquire(client: zkfence.Client) -> None:
        for _ in range(5):
            with FencedLock(client, name, namespace=NAMESPACE).acquire(timeout=60) as grant:
                if journal.enter(client, grant):
                    journal.enter(client, grant)  # two entries per grant are needed to detect an overlap

    run_concurrently(
        *(lambda client=client: acquire(client) for client in clients[:2]),  # type: ignore[misc]
        lambda: delete(clients[2], path if whole else counter_path(path, before)),
    )
    tokens = journal.check()
    assert all(zkfence.Token(token).epoch > before for token in tokens)
    with FencedLock(clients[3], name, namespace=NAMESPACE).acquire(timeout=60) as grant:
        assert grant.token > max(tokens)
    assert Nodes(clients[2], NAMESPACE).contenders(name) == []


def test_kazoo_lock_loses_mutual_exclusion_at_counter_limit(clients: list[zkfence.Client]) -> None:
    """This control test confirms that the server's counter is really stuck at its limit."""
    locks = [KazooLock(client, "/kazoo") for client in clients]
    assert all(lock.acquire(timeout=60) for lock in locks)
    for lock in locks:
        lock.release()


def delete(zk: KazooClient, path: str) -> None:
    """Delete a subtree, ignoring races with clients that create or delete nodes in it."""
    with suppress(NoNodeError, NotEmptyError):
        zk.delete(path, recursive=True)


class RandomDeleter:
    """Fault injector that deletes a lock, its counter paths or its contenders in a seeded random order."""

    def __init__(self, zk: KazooClient, namespace: str, seed: int) -> None:
        self._zk = zk
        self._lock = f"{namespace}/locks/a"
        self._random = random.Random(seed)

    def delete_something(self) -> None:
        epochs = []
        with suppress(NoNodeError):
            epochs = sorted(int(name) for name in self._zk.get_children(self._lock))
        match self._random.randrange(4):
            case 0:
                delete(self._zk, self._lock)
            case 1 if epochs:
                delete(self._zk, counter_path(self._lock, epochs[-1]))
            case 2 if epochs:
                delete(self._zk, counter_path(self._lock, self._random.choice(epochs)))
            case _ if epochs:
                self._delete_contender(counter_path(self._lock, self._random.choice(epochs)))

    def _delete_contender(self, path: str) -> None:
        with suppress(NoNodeError):
            names = sorted(self._zk.get_children(path))
            if names:
                self._zk.delete(f"{path}/{self._random.choice(names)}")


@pytest.mark.slow
@pytest.mark.parametrize("readers", [0, 2], ids=["exclusive", "readers too"])  # readers among four threads
@pytest.mark.parametrize(
    ("seed", "deletions"),
    [(1, 30), *(pytest.param(seed, 500, marks=pytest.mark.long) for seed in (2, 3))],
)
def test_random_deletions_during_rollovers_keep_tokens_unique(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch, nodes: Nodes,
    in_background: RunInBackground, seed: int, deletions: int, readers: int,
) -> None:  # fmt: skip
    for kind in (FencedLock, FencedReadLock):
        monkeypatch.setattr(kind, "_ceiling", 6)  # force frequent rollovers
    sessions = [connect() for _ in range(3)]
    zk = connect()
    journal = Journal(zk, f"/journal{zkfence_namespace}")
    stop = threading.Event()
    granted: list[int] = []

    def contend(client: zkfence.Client, *, shared: bool) -> None:
        lock = (FencedReadLock if shared else FencedLock)(client, "a", namespace=zkfence_namespace)
        while not stop.is_set():
            with lock.acquire(timeout=60) as grant:
                granted.append(grant.token)
                if journal.enter(client, grant, shared=shared):
                    journal.enter(client, grant, shared=shared)

    contending = [
        in_background(lambda client=client, number=number: contend(client, shared=number < readers))  # type: ignore[misc]
        for client in sessions
        for number in range(4)
    ]
    deleter = RandomDeleter(zk, zkfence_namespace, seed)
    for _ in range(deletions):
        deleter.delete_something()
        before = len(granted)
        eventually(lambda before=before: len(granted) > before, "the lock is granted again")
    stop.set()
    for each in contending:
        each.result()
    assert len(set(granted)) == len(granted), "a token was issued twice"
    assert set(journal.check()) <= set(granted)
    eventually(lambda: nodes.contenders("a") == [], "no node is left")
    with FencedLock(zk, "a", namespace=zkfence_namespace).acquire(timeout=60) as grant:
        assert grant.token > max(granted)
