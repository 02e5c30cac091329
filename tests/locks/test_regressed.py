"""Tests for `TokenRegressed`, which is raised if a claim is stale although ZooKeeper confirms that the lock is held."""

import os
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

import zkfence
from tests.tools.lagging import lagging_follower
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, FencedWriteLock, Grant
from zkfence._core._operations import Effect, Replies
from zkfence._locks import _grant_base
from zkfence._session._driver import Driver
from zkfence._session._session import Session
from zkfence.testing import LocalEnsemble
from zkfence_receivers import MemoryReceiver, Mode, Refused, StaleToken, Stamp, Token, TokenRegressed
from zkfence_receivers.words import Diagnosing

AHEAD = 1000


@pytest.fixture
def store() -> MemoryReceiver:
    return MemoryReceiver()


@pytest.fixture
def no_watch_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable watch events, so that grants miss the deletion of their node as a paused worker would."""
    monkeypatch.setattr(Session, "_watch", lambda session, event: None)


def forge(store: MemoryReceiver, grant: Grant) -> Token:
    """Write a higher token of the grant's lock to the store, as if ZooKeeper had been restored from a backup."""
    stamp = grant.stamp("forged")
    later = Token(grant.token + AHEAD)
    store.apply_stamped("report", b"later", Stamp(later, stamp.lock, "somebody", op=1))
    return later


def expect_refused(store: MemoryReceiver, grant: Grant | Stamp) -> Refused:
    before = store.mark("report")
    with pytest.raises(Refused) as caught:
        store.claim("report", grant)
    assert store.mark("report") == before
    return caught.value


def test_stale_claim_of_current_holder_raises_token_regressed(
    lock: FencedLock, store: MemoryReceiver, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    with lock as grant:
        later = forge(store, grant)
        error = expect_refused(store, grant)
        assert type(error) is TokenRegressed
        assert isinstance(error.__cause__, StaleToken)
        assert (error.stamp.token, error.mark) == (grant.token, store.mark("report"))
        for part in (grant.token.dotted, later.dotted, "restored", "forged", f"`{error.command}`"):
            assert part in str(error)
        assert error.command == (
            f"zkfence epoch raise --above {later.epoch + 1_000_000}.0 "
            f"--zk {zkfence_ensemble.hosts} --namespace {zkfence_namespace}"
        )
        grant.check()
        with pytest.raises(TokenRegressed):
            store.adopt("report", grant)


def test_suggested_command_includes_chroot(
    zk: zkfence.Client, connect: Callable[..., zkfence.Client], store: MemoryReceiver, zkfence_namespace: str
) -> None:
    zk.create(zkfence_namespace)
    with FencedLock(connect(zkfence_namespace), "a") as grant:
        forge(store, grant)
        error = expect_refused(store, grant)
    assert isinstance(error, TokenRegressed)
    assert f"{zkfence_namespace} --namespace /zkfence" in error.command


def test_token_regressed_is_not_subclass_of_stale_token() -> None:
    assert not issubclass(TokenRegressed, StaleToken)


def test_undetected_loss_raises_stale_token(
    no_watch_events: None, lock: FencedLock, other: FencedLock, other_zk: zkfence.Client, store: MemoryReceiver
) -> None:
    zombie = lock.acquire()
    other_zk.delete(zombie.path)
    with other as grant:
        store.claim("report", grant).write(b"newer")
        zombie.check()
        assert type(expect_refused(store, zombie)) is StaleToken
    zombie.release()


def test_token_regressed_is_not_raised_if_node_was_recreated(
    no_watch_events: None, lock: FencedLock, other_zk: zkfence.Client, store: MemoryReceiver
) -> None:
    zombie = lock.acquire()
    forge(store, zombie)
    data, _ = other_zk.get(zombie.path)
    other_zk.delete(zombie.path)
    other_zk.create(zombie.path, data, ephemeral=True)
    assert type(expect_refused(store, zombie)) is StaleToken
    other_zk.delete(zombie.path)
    zombie.release()


def test_token_regressed_is_not_raised_if_other_session_owns_node(lock: FencedLock, store: MemoryReceiver) -> None:
    """A wiped ensemble reuses transaction IDs, so it can create an identical node for another client."""
    with lock as grant:
        forge(store, grant)
        attempt = grant._holding.granted.attempt
        own, attempt.session_id = attempt.session_id, 1
        assert type(expect_refused(store, grant)) is StaleToken
        attempt.session_id = own


@pytest.mark.slow
def test_token_regressed_is_not_raised_on_lagging_follower(
    zkfence_ensemble3: LocalEnsemble, store: MemoryReceiver, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower that is cut off from the leader keeps serving stale reads."""
    monkeypatch.setattr(_grant_base, "_DIAGNOSIS_TIMEOUT", 1.0)  # seconds; the request will time out
    with (
        lagging_follower(zkfence_ensemble3) as (follower, lag),
        zkfence.connect(follower.address, session_timeout=30.0) as zk,
        zkfence.connect(zkfence_ensemble3.leader().address, session_timeout=30.0) as up_to_date,
    ):
        grant = FencedLock(zk, "a", namespace=zkfence_namespace).acquire(timeout=60)
        forge(store, grant)
        lag.begin()
        up_to_date.delete(grant.path)
        assert zk.exists(grant.path), "the follower still shows the node"
        assert type(expect_refused(store, grant)) is StaleToken
        grant.check()  # the grant still appears held, so the diagnosis did query ZooKeeper
        lag.end()
        grant.release()


def test_regression_check_is_skipped_for_inactive_or_unrelated_grant(
    lock: FencedLock, store: MemoryReceiver, zk: zkfence.Client, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = lock.acquire()
    forge(store, released)
    error = expect_refused(store, released).__cause__
    assert isinstance(error, StaleToken)
    released.release()
    assert released.diagnose(error) is error

    def refusal_of(grant: Grant) -> StaleToken:
        return StaleToken("report", grant.stamp("report"), store.mark("report"))

    with lock as lost:
        error = refusal_of(lost)
        assert isinstance(lost.diagnose(error), TokenRegressed)
        zk.delete(lost.path)
        assert lost.lost.wait(60)
        assert lost.diagnose(error) is error
    with lock as forked:
        error = refusal_of(forked)
        with FencedLock(zk, "b", namespace=zkfence_namespace) as another:
            assert another.diagnose(error) is error, "the error belongs to another grant"
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: -1)
            assert forked.diagnose(error) is error


def test_read_stamp_never_raises_token_regressed(lock: FencedLock, store: MemoryReceiver) -> None:
    """A stale read stamp does not prove a regression, because a newer reader or writer may have raised the mark."""
    with lock as grant:
        forge(store, grant)
        stamp = replace(grant.stamp("report"), mode=Mode.READ, op=None)
        assert type(expect_refused(store, stamp)) is StaleToken
        error = StaleToken("report", stamp, store.mark("report"))
        assert grant.diagnose(error) is error


def test_read_lock_never_raises_token_regressed(
    zk: zkfence.Client, store: MemoryReceiver, zkfence_namespace: str
) -> None:
    with FencedReadLock(zk, "a", namespace=zkfence_namespace) as grant:
        forge(store, grant)
        assert type(expect_refused(store, grant)) is StaleToken


def test_write_lock_and_semaphore_raise_token_regressed(
    zk: zkfence.Client, store: MemoryReceiver, zkfence_namespace: str
) -> None:
    with FencedWriteLock(zk, "a", namespace=zkfence_namespace) as grant:
        forge(store, grant)
        assert type(expect_refused(store, grant)) is TokenRegressed
    with FencedSemaphore(zk, "s", permits=2, namespace=zkfence_namespace) as permit:
        of_slot = MemoryReceiver()
        forge(of_slot, permit)
        assert type(expect_refused(of_slot, permit)) is TokenRegressed


def test_stamp_without_grant_never_raises_token_regressed(lock: FencedLock, store: MemoryReceiver) -> None:
    with lock as grant:
        forge(store, grant)
        assert type(expect_refused(store, grant.stamp("report"))) is StaleToken


@pytest.mark.parametrize("number", [0, 1, 2])
def test_failed_regression_check_falls_back_to_stale_token(
    lock: FencedLock, store: MemoryReceiver, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    failure: Exception = [zkfence.NotConnected("closed"), RuntimeError("a bug"), TimeoutError()][number]

    class FailingDriver(Driver):
        def _do(self, effect: Effect) -> Replies | set[str] | None:
            raise failure

    with lock as grant:
        forge(store, grant)
        with monkeypatch.context() as patch:
            patch.setattr(_grant_base, "Driver", FailingDriver)
            assert type(expect_refused(store, grant)) is StaleToken
        assert type(expect_refused(store, grant)) is TokenRegressed


def test_interrupt_during_regression_check_propagates(
    lock: FencedLock, store: MemoryReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    class InterruptedDriver(Driver):
        def _do(self, effect: Effect) -> Replies | set[str] | None:
            super()._do(effect)
            raise KeyboardInterrupt

    with lock as grant:
        forge(store, grant)
        with monkeypatch.context() as patch:
            patch.setattr(_grant_base, "Driver", InterruptedDriver)
            with pytest.raises(KeyboardInterrupt) as caught:
                store.claim("report", grant)
        assert type(caught.value.__context__) is StaleToken
        store.claim("another report", grant).write(b"goes on")


def test_custom_grant_without_diagnose_method_raises_stale_token(lock: FencedLock, store: MemoryReceiver) -> None:
    with lock as grant:
        forge(store, grant)

        class Plain:
            def stamps(self, resource: str) -> Any:
                return grant.stamps(resource)

        assert isinstance(grant, Diagnosing)
        assert not isinstance(Plain(), Diagnosing)
        with pytest.raises(StaleToken):
            store.claim("report", Plain())
