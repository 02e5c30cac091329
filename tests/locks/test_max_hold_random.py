"""Seeded random schedules of ``max_hold`` against release, downgrade, session expiry and outages."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

import zkfence
from tests.tools.proxy import DELETE, MULTI, Proxy
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, LockLost
from zkfence._session._session import Session

LIMIT = 0.03  # seconds
SEEDS = [pytest.param(seed, marks=pytest.mark.long if seed else pytest.mark.slow) for seed in range(20)]
SEMAPHORE = partial(FencedSemaphore, permits=1)
KINDS = {  # the holder's lock, and one that conflicts with it
    "exclusive": (FencedLock, FencedLock),
    "temporary": (partial(FencedLock, temporary=True), partial(FencedLock, temporary=True)),
    "reader": (FencedReadLock, FencedLock),
    "semaphore": (SEMAPHORE, SEMAPHORE),
}


class Holder:
    """Does something with its grant at about the end of the limit. Unless that is a release, it then hangs."""

    def __init__(self, grant):
        self.grants, self.lost, self.has_left = [grant], grant.lost, False

    def hang(self):
        pass

    def check(self):
        with suppress(LockLost):
            self.grants[0].check()

    def release(self):
        self.has_left = True
        self.grants[0].release()

    def release_when_lost(self):
        assert self.lost.wait(TIMEOUT)
        self.release()

    def downgrade(self):
        with suppress(LockLost):
            self.grants.append(self.grants[0].downgrade())


def succeed(rival, holder):
    """Return the next grant, and whether the holder already knew that it no longer has the lock."""
    grant = rival.acquire(timeout=TIMEOUT)
    return grant, holder.has_left or holder.lost.is_set()


@pytest.mark.parametrize("seed", SEEDS)
def test_successor_is_granted_but_only_after_the_holder_is_notified(
    zkfence_ensemble, zkfence_namespace, other_zk, end_session, seed
):
    rng = random.Random(seed)
    with (
        Proxy(zkfence_ensemble.hosts) as proxy,
        zkfence.connect(proxy.address, session_timeout=30) as zk,
        ThreadPoolExecutor(2) as threads,
    ):
        armed = threading.Event()

        def is_deletion(request):
            return armed.is_set() and request.opcode in {DELETE, MULTI}

        faults = {
            "none": lambda: None,
            "expiry": lambda: end_session(zk),
            "cut": proxy.cut,
            "refusal": proxy.refuse,
            "silence": proxy.hold_traffic,
            "lost request": lambda: proxy.lose_request(is_deletion),
            "lost response": lambda: proxy.lose_reply(is_deletion),
            "late response": lambda: proxy.hold_replies_from(is_deletion),
        }

        for number in range(30):
            kind, fault = rng.choice(list(KINDS)), rng.choice(list(faults))
            actions = ["hang", "check", "release", "release_when_lost"]
            action = rng.choice(actions + ["downgrade"] * 4 * (KINDS[kind][0] not in (FencedReadLock, SEMAPHORE)))
            case = f"round {number}: {kind}, {action}, {fault}"
            lock = KINDS[kind][0](zk, kind, namespace=zkfence_namespace, max_hold=LIMIT)
            rival = KINDS[kind][1](other_zk, kind, namespace=zkfence_namespace)
            holder = Holder(lock.acquire(timeout=TIMEOUT))
            succeeding = threads.submit(succeed, rival, holder)
            time.sleep(rng.uniform(0, LIMIT))
            armed.set()
            faults[fault]()
            time.sleep(rng.uniform(0, LIMIT / 2))
            acting = threads.submit(getattr(holder, action))
            time.sleep(rng.uniform(0, 2 * LIMIT))
            if fault in {"refusal", "silence"} and action != "release":
                assert holder.lost.wait(TIMEOUT), case  # this needs no server
            armed.clear()
            successor = None
            while successor is None:  # a fault may be firing just now
                proxy.heal()
                with suppress(TimeoutError):
                    acting.result(0.01)
                    successor, was_notified = succeeding.result(0.01)
            # Closing the session from outside deletes the node at once, whereas a real expiry waits for the timeout.
            assert was_notified or fault == "expiry", case
            assert holder.has_left or holder.lost.wait(TIMEOUT), case
            assert successor.token > holder.grants[0].token, case
            for grant in holder.grants:
                assert grant.remaining() == 0, case
                grant.release()
            assert [each.holder for each in rival.contenders()] == [successor.holder], case
            successor.release()
            eventually(lambda: proxy.heal() or zk.connected, "the client is connected")
        session = Session.of(zk)
        eventually(lambda: not session.in_use and not session.quota._taken, "nothing is left of the locks")


@pytest.mark.parametrize("seed", SEEDS)
def test_holders_are_notified_first_if_an_outage_outlasts_the_lease(
    zkfence_ensemble, zkfence_namespace, other_zk, seed
):
    """The limits end before the lease, after the session, or in between. The session may survive the lease."""
    rng, names = random.Random(seed), [f"job-{number}" for number in range(12)]
    with (
        Proxy(zkfence_ensemble.hosts) as proxy,
        zkfence.connect(proxy.address, session_timeout=2) as zk,
        ThreadPoolExecutor(len(names)) as threads,
    ):
        locks = [FencedLock(zk, name, namespace=zkfence_namespace, max_hold=rng.uniform(0.5, 3)) for name in names]
        holders = [Holder(lock.acquire(timeout=TIMEOUT)) for lock in locks]
        rivals = [FencedLock(other_zk, name, namespace=zkfence_namespace) for name in names]
        successors = threads.map(succeed, rivals, holders)
        rng.choice([proxy.to_client.hold, proxy.hold_traffic, proxy.refuse])()
        time.sleep(rng.uniform(1, 2.6))
        proxy.heal()
        for successor, was_notified in successors:
            successor.release()
            assert was_notified
