"""Lease checks: the gateway verifies with ZooKeeper that the sender still holds its lock."""

import functools
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
import urllib3

import zkfence
from tests.tools.proxy import Proxy
from tests.tools.sessions import end_session
from zkfence import FencedLock
from zkfence.testing import LocalEnsemble
from zkfence_receivers import HttpReceiver, InvalidStamp, LeaseOver, MemoryReceiver, Stamp, StoreFailed, Token, gateway
from zkfence_receivers.conformance import Grant, stamp
from zkfence_receivers.endpoints import caller

from .tools.http_server import routes_of, serving

IsCurrent = Callable[[Stamp], bool]


@pytest.fixture
def zk(zkfence_ensemble: LocalEnsemble) -> Iterator[zkfence.Client]:
    with zkfence.connect(zkfence_ensemble.hosts, session_timeout=30.0) as client:
        yield client


@pytest.fixture
def is_current(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> Iterator[IsCurrent]:
    """Yield a lease check that uses a separate ZooKeeper client from the worker's."""
    with zkfence.connect(zkfence_ensemble.hosts, session_timeout=30.0) as client:
        yield functools.partial(zkfence.is_current, client, namespace=zkfence_namespace)


@contextmanager
def gated(is_current: Any, store: MemoryReceiver | None = None) -> Iterator[HttpReceiver]:
    with (
        serving(gateway(store or MemoryReceiver(), is_current=is_current, key=False)) as url,
        HttpReceiver(url) as receiver,
    ):
        yield receiver


@pytest.mark.parametrize("ending", ["release", "end of the session"])
def test_write_after_lease_loss_is_rejected_even_without_newer_claim(
    ending: str, zk: zkfence.Client, is_current: IsCurrent, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    store = MemoryReceiver()
    with gated(is_current, store) as receiver:
        grant = FencedLock(zk, "r", namespace=zkfence_namespace).acquire()
        handle = receiver.claim("r", grant)
        handle.write(b"in time")
        late, claim = grant.stamp("r"), grant.stamp("r")
        if ending == "release":
            grant.release()
        else:
            end_session(zk, zkfence_ensemble.hosts)
        with pytest.raises(LeaseOver) as caught:
            receiver.apply_stamped("r", b"late", late)
        assert (caught.value.resource, caught.value.stamp, caught.value.mark) == ("r", late, None)
        with pytest.raises(LeaseOver):
            receiver.claim("another", claim)
        with pytest.raises(LeaseOver):
            caller(late.to_headers(), is_current=is_current)
        assert receiver.size("r") == len(b"in time"), "reads are not asked about"
        assert store.mark("another") is None
        store.apply_stamped("r", b"late", late)  # without the lease check, the store accepts the late write
        grant.release()


@pytest.mark.parametrize(
    ("method", "path"),  # publishing copies committed data, and needs no lock
    sorted(
        each for each in routes_of(gateway(MemoryReceiver(), key=False)) if each[0] != "GET" and each[1] != "/publish"
    ),
)
def test_every_route_that_changes_something_validates_the_lease(method: str, path: str) -> None:
    store, holds = MemoryReceiver(), False
    store.claim("r", Grant(7)).write(b"before")
    mark = store.mark("r")
    with serving(gateway(store, is_current=lambda _: holds, key=False)) as url:
        send = functools.partial(
            urllib3.request, method, f"{url}{path}?resource=r", body=b"", headers=stamp(8).to_headers(), retries=False
        )
        response = send()
        assert response.status == 412
        assert response.json()["title"] == "LeaseOver"
        assert (store.mark("r"), store.size("r")) == (mark, len(b"before"))
        holds = True
        assert send().status == 204, "only the lease was wrong"
        assert store.mark("r") != mark


@pytest.mark.slow
def test_zookeeper_outage_fails_writes_but_not_reads(
    zk: zkfence.Client, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as network,
        zkfence.connect(network.address, session_timeout=4.0) as checker,
        gated(functools.partial(zkfence.is_current, checker, namespace=zkfence_namespace)) as receiver,
        FencedLock(zk, "r", namespace=zkfence_namespace) as grant,
    ):
        handle = receiver.claim("r", grant)
        network.refuse()
        with ThreadPoolExecutor() as threads:
            writing = threads.submit(handle.write, b"data")
            assert handle.read() is None
            with pytest.raises(StoreFailed, match=r"nothing was changed.*NotConnected"):
                writing.result()
        network.heal()
        handle.write(b"data")
        assert handle.read() == b"data"


def test_slow_lease_check_does_not_block_other_requests() -> None:
    started, finish = threading.Event(), threading.Event()

    def is_current(_: Stamp) -> bool:
        started.set()
        return finish.wait(60)

    with gated(is_current) as receiver, ThreadPoolExecutor() as threads:
        claiming = threads.submit(receiver.claim, "r", Grant(7))
        try:
            assert started.wait(60)
            assert receiver.mark("r") is None
        finally:
            finish.set()
        claiming.result().write(b"data")


def test_lease_check_in_forked_child_raises(is_current: IsCurrent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getpid", lambda: 0)
    with pytest.raises(StoreFailed, match="this ZooKeeper client belongs to the parent process; connect"):
        caller(stamp(7).to_headers(), is_current=is_current)
    monkeypatch.undo()


async def async_check(_: Stamp) -> bool:
    return True


def test_broken_lease_check_fails_closed() -> None:
    def fails(_: Stamp) -> bool:
        raise OSError("no route")

    coroutine = async_check(stamp(7))
    coroutine.close()  # avoid a "never awaited" warning in an unrelated test
    for is_current, message in ((fails, "OSError: no route"), (lambda _: coroutine, "must be synchronous")):
        with serving(gateway(MemoryReceiver(), is_current=is_current, key=False)) as url:
            response = urllib3.request("POST", f"{url}/claim?resource=r", headers=stamp(7).to_headers(), retries=False)
        assert (response.status, response.headers["Retry-After"]) == (503, "1")
        assert message in response.json()["detail"]


def test_stamp_for_unknown_lock_is_rejected(is_current: IsCurrent, zk: zkfence.Client, zkfence_namespace: str) -> None:
    with FencedLock(zk, "r", namespace=zkfence_namespace) as grant:
        namespace_id = grant.stamp("r").lock.partition("/")[0]
    with gated(is_current) as receiver:
        for lock, expected in (("", "no Fencing-Lock"), ("elsewhere/r", "another ZooKeeper or namespace")):
            with pytest.raises(InvalidStamp, match=expected):
                receiver.claim("r", Stamp(Token(7), lock, "me"))
        for lock in ("", "/", "/../..", "/never used", "/r"):
            for token in (1, 7, 2**62):
                with pytest.raises((LeaseOver, InvalidStamp)):
                    receiver.claim("r", Stamp(Token(token), namespace_id + lock, "me"))
