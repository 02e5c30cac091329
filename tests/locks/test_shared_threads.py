"""Tests for blocking locks in a thread that serves several requests or tasks: thread pools and event loops."""

import asyncio
import gc
import math
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context, copy_context
from typing import Any

import pytest

import zkfence
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, FencedLocks, FencedReadLock, FencedSemaphore, FencedWriteLock, WouldDeadlock
from zkfence._locks import _owner
from zkfence.etcd import EtcdLock

Request = Callable[[Callable[[], Any]], Future[Any]]
Make = Callable[..., Any]


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.fixture
def in_request(pool: ThreadPoolExecutor) -> Request:
    """Run each call in the pool's only thread with a copy of the caller's context, as web frameworks do."""
    return lambda call: pool.submit(copy_context().run, call)


@pytest.fixture
def make(zk: zkfence.Client, zkfence_namespace: str) -> Make:
    return lambda kind=FencedLock, name="a", **options: kind(zk, name, namespace=zkfence_namespace, **options)


@pytest.fixture(params=["plain", "reentrant", "semaphore", "etcd"])
def exclusive(request: pytest.FixtureRequest, make: Make, zkfence_namespace: str) -> Iterator[Any]:
    if request.param == "etcd":
        with request.getfixturevalue("zkfence_etcd").client() as client:
            yield EtcdLock(client, "a", ttl=600, namespace=zkfence_namespace)
    elif request.param == "semaphore":
        yield make(FencedSemaphore, permits=1)
    else:
        yield make(reentrant=request.param == "reentrant")


def assert_names_shared_thread(acquire: Callable[[], object]) -> None:
    with pytest.raises(WouldDeadlock, match=r"thread pool.*zkfence\.aio") as caught:
        acquire()
    assert "reentrant" not in str(caught.value)


def test_requests_in_one_pool_thread_take_turns(exclusive: Any, in_request: Request) -> None:
    exclusive.acquire().release()  # both requests inherit a context that has used the lock
    with in_request(exclusive.acquire).result() as first:
        assert in_request(exclusive.try_acquire).result() is None
        waiting = in_request(lambda: exclusive.acquire(timeout=TIMEOUT))
        eventually(lambda: waiting.done() or len(exclusive.contenders()) == 2, "the second request is queued")
        assert not waiting.done()
    with waiting.result() as second:
        assert second.token > first.token


@pytest.mark.parametrize("timeout", [None, math.inf])
def test_request_without_timeout_does_not_occupy_holders_thread(
    exclusive: Any, in_request: Request, timeout: float | None
) -> None:
    with in_request(exclusive.acquire).result():
        assert_names_shared_thread(lambda: in_request(lambda: exclusive.acquire(timeout=timeout)).result(TIMEOUT))


def test_task_does_not_join_or_block_another_task(exclusive: Any) -> None:
    async def acquire() -> Any:
        return exclusive.acquire(timeout=TIMEOUT)

    async def main() -> None:
        with await asyncio.create_task(acquire()):
            assert exclusive.try_acquire() is None
            assert_names_shared_thread(lambda: exclusive.acquire(timeout=TIMEOUT))

    asyncio.run(main())


def test_request_that_acquires_twice_is_still_detected(exclusive: Any, in_request: Request) -> None:
    def acquire_twice() -> None:
        with exclusive.acquire() as outer, exclusive.acquire(timeout=TIMEOUT) as inner:
            assert inner.token == outer.token

    error = in_request(acquire_twice).exception()
    assert error is None if getattr(exclusive, "_reentrant", False) else "reuse" in str(error)


def test_lock_sets_in_one_pool_thread_take_turns(make: Make, in_request: Request) -> None:
    locks = make(FencedLocks, ["a", "b"], reentrant=True)
    with in_request(make(name="b").acquire).result() as first:
        assert in_request(locks.try_acquire).result() is None
        assert_names_shared_thread(in_request(locks.acquire).result)
        waiting = in_request(lambda: locks.acquire(timeout=TIMEOUT))
        eventually(lambda: waiting.done() or len(make(name="b").contenders()) == 2, "the second request is queued")
    with waiting.result() as grants:
        assert grants["b"].token > first.token


def test_leaders_in_one_pool_thread_do_not_share_a_term(make: Make, in_request: Request) -> None:
    first, second = (iter(zkfence.Leadership(make(reentrant=True))) for _ in range(2))
    with in_request(first.__next__).result():
        assert_names_shared_thread(in_request(second.__next__).result)


def test_readers_share_a_pool_thread_and_exclude_its_writer(make: Make, in_request: Request) -> None:
    with in_request(make(FencedReadLock).acquire).result():
        in_request(lambda: make(FencedReadLock).acquire(timeout=TIMEOUT)).result().release()
        in_request(make(FencedReadLock, reentrant=True).acquire).result().release()
        assert_names_shared_thread(in_request(make(FencedWriteLock, reentrant=True).acquire).result)
        waiting = in_request(lambda: make(FencedWriteLock).acquire(timeout=TIMEOUT))
        eventually(lambda: waiting.done() or len(make().contenders()) == 2, "the writer is queued")
        assert not waiting.done()
    waiting.result().release()


def test_copy_joins_only_holds_that_preceded_it(make: Make, in_request: Request) -> None:
    lock = make(reentrant=True)

    def request() -> None:
        with make(name="outer"):
            earlier = copy_context()
            with lock as grant, copy_context().run(lock.acquire) as joined:
                assert joined.token == grant.token
                assert earlier.run(lock.try_acquire) is None

    in_request(request).result()


def test_request_can_reenter_each_of_many_locks(make: Make, in_request: Request, monkeypatch) -> None:
    monkeypatch.setattr(_owner, "_MAX_RECENT", 2)
    locks = [make(name=name, reentrant=True) for name in "abcdefg"]

    def request() -> None:
        with ExitStack() as stack:
            tokens = [stack.enter_context(lock.acquire()).token for lock in locks]
            assert [stack.enter_context(lock.acquire()).token for lock in locks] == tokens

    in_request(request).result()


def test_main_thread_reenters_after_its_event_loop_has_ended(make: Make) -> None:
    lock = make(reentrant=True)

    async def acquire() -> zkfence.Grant:
        return lock.acquire()

    with asyncio.run(acquire()) as first, lock as second:
        assert second.token == first.token


def test_lost_grant_of_another_request_is_released(make: Make, in_request: Request) -> None:
    with in_request(make().acquire).result() as lost:
        lost._holding.lease_expired()  # the session survives, so the node still blocks the lock
        with in_request(make().acquire).result(TIMEOUT) as grant:
            assert grant.token > lost.token


def test_error_warns_of_pools_whose_jobs_share_a_context(make: Make, pool: ThreadPoolExecutor) -> None:
    with pool.submit(make().acquire).result(), pytest.raises(WouldDeadlock, match="another job of a thread pool"):
        pool.submit(make().acquire).result()


def test_context_does_not_keep_released_lock_alive(make: Make) -> None:
    context = Context()
    with context.run(make().acquire) as grant:  # released in another context
        holding = weakref.ref(grant._holding)
    del grant
    eventually(lambda: (gc.collect(), holding())[1] is None, "the lock's state is freed", every=0.2)


@pytest.mark.parametrize("overlap", [1, 100])
def test_long_lived_context_does_not_accumulate_holds(pool: ThreadPoolExecutor, overlap: int) -> None:
    class Hold:
        pass

    context, held = Context(), deque[Hold](maxlen=overlap)
    for _ in range(2000):
        held.append(Hold())
        pool.submit(context.run, _owner.record_hold, held[-1]).result()
    assert sum(map(len, context[_owner._holds])) < 2 * overlap + 1


def test_event_loop_with_older_context_joins_hold_of_main_program(make: Make) -> None:
    """Async test runners keep one context for all tests, while a synchronous fixture acquires the lock later."""
    lock = make(reentrant=True)

    async def job() -> int:
        with lock as inner:
            return inner.token

    with asyncio.Runner() as runner:
        runner.get_loop()  # copies the context
        with lock as grant:
            assert runner.run(job()) == grant.token
