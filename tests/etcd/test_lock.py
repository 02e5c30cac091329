"""Tests for `EtcdLock` against a real etcd: the `FencedLock` guarantees and failure handling."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import uuid
from base64 import b64encode
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from urllib3 import HTTPResponse
from urllib3.connection import HTTPConnection
from urllib3.exceptions import ProtocolError

import zkfence
from zkfence import (
    ForkedError,
    GrantReleased,
    LockError,
    LockLost,
    LockTimeout,
    NoAnswer,
    NotConnected,
    WouldDeadlock,
    events,
)
from zkfence._session._lease import now
from zkfence.etcd import EtcdClient, EtcdFailed, EtcdGrant, EtcdLock
from zkfence.testing import LocalEtcd
from zkfence_receivers import (
    FileReceiver,
    MemoryReceiver,
    SqliteReceiver,
    StaleToken,
    Token,
    TokenRegressed,
    WrongNamespace,
)

from ..tools.proxy import PlainLink, Proxy
from ..tools.waiting import TIMEOUT, eventually, eventually_raises


@pytest.fixture
def etcd(zkfence_etcd: LocalEtcd) -> Iterator[EtcdClient]:
    with zkfence_etcd.client() as client:
        yield client


@pytest.fixture
def lock(etcd: EtcdClient) -> EtcdLock:
    return unique_lock(etcd)


def unique_lock(client: EtcdClient, **options: Any) -> EtcdLock:
    """Return a lock with a unique name. Its long TTL keeps a leaked key from expiring during the test."""
    return EtcdLock(client, f"reports/{uuid.uuid4().hex}", ttl=600, **options)


def call_etcd(client: EtcdClient, method: str, **request: object) -> Any:
    return client.ask(method, request, now() + TIMEOUT)


def enable_authentication(client: EtcdClient) -> None:
    call_etcd(client, "auth/user/add", name="root", password="secret")
    call_etcd(client, "auth/role/add", name="root")
    call_etcd(client, "auth/user/grant", user="root", role="root")
    call_etcd(client, "auth/enable")


def in_thread(call: Any) -> threading.Thread:
    thread = threading.Thread(target=call)
    thread.start()
    return thread


# --- basic usage -------------------------------------------------------------------------------------------------


def test_lock_is_exclusive_and_tokens_increase(lock: EtcdLock) -> None:
    with lock as first:
        assert lock.try_acquire() is None
        with pytest.raises(LockTimeout, match="within 0 s"):
            lock.acquire(timeout=0)
        assert 0 < first.remaining() <= 600
        first.check()
    with lock.acquire(timeout=TIMEOUT) as second:
        assert second.token > first.token
    assert second.remaining() == 0
    assert not second.lost.is_set()
    with pytest.raises(GrantReleased):
        second.stamp("r")
    second.release()
    assert lock.contenders() == []


def test_context_can_be_exited_in_another_thread(lock: EtcdLock) -> None:
    in_thread(lock.__enter__).join()
    lock.__exit__()
    assert lock.contenders() == []


def test_waiters_are_served_in_fifo_order(lock: EtcdLock) -> None:
    served = []

    def work() -> None:
        with lock as grant:
            served.append((len(served), grant.token))

    threads = []
    with lock:
        for waiting in range(1, 4):
            threads.append(in_thread(work))
            eventually(lambda count=waiting + 1: len(lock.contenders()) == count, "it waits")
        line = [contender.token for contender in lock.contenders()]
        assert not served
    for thread in threads:
        thread.join()
    assert served == list(enumerate(line[1:]))


def test_timeout_names_holder_and_removes_waiter(zkfence_etcd: LocalEtcd, etcd: EtcdClient) -> None:
    lock = unique_lock(etcd, info="nightly run")
    with lock as grant, zkfence_etcd.client() as other:
        waiting = EtcdLock(other, lock.name, ttl=600)
        pattern = r"not free within 0\.5 s: held by process \d+ on .* \(nightly run\)"
        error = eventually_raises(LockTimeout, pattern, lambda: waiting.acquire(timeout=0.5))
        assert error.holder is not None
        assert error.holder.holder == grant.holder
        eventually(lambda: [each.token for each in lock.contenders()] == [grant.token], "only the holder is left")


def test_timeout_names_current_holder_after_handover(
    zkfence_etcd: LocalEtcd, lock: EtcdLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, end = lock.acquire(), [], threading.Event()

    def work() -> None:
        with lock as grant:
            second.append(grant)
            end.wait(TIMEOUT)

    thread = in_thread(work)
    eventually(lambda: len(lock.contenders()) == 2, "it waits")

    def hand_over_then_time_out(*_: object) -> None:
        first.release()
        eventually(lambda: second, "the second one has it")
        raise NotConnected("as at the end of the timeout")

    with zkfence_etcd.client() as other:
        monkeypatch.setattr(other, "await_deletion", hand_over_then_time_out)
        with pytest.raises(LockTimeout) as caught:
            EtcdLock(other, lock.name, ttl=600).acquire(timeout=TIMEOUT)
    end.set()
    thread.join()
    assert caught.value.holder is not None
    assert caught.value.holder.holder == second[0].holder


@pytest.mark.slow
def test_waiter_renews_lease_without_writing(lock: EtcdLock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: hundreds of waiters writing on every heartbeat overloaded etcd until leases expired."""
    post, called = EtcdClient._post, []

    def note(client: EtcdClient, method: str, *arguments: Any, **options: Any) -> Any:
        called.append(method)
        return post(client, method, *arguments, **options)

    with lock:
        monkeypatch.setattr(EtcdClient, "_post", note)
        thread = in_thread(lambda: EtcdLock(lock._client, lock.name, ttl=3).acquire().release())
        eventually(lambda: called.count("lease/keepalive") > 2, "its lease was renewed")
        assert called.count("kv/txn") == 1
    thread.join()


def test_reacquire_in_same_thread_raises_would_deadlock(lock: EtcdLock) -> None:
    with lock, pytest.raises(WouldDeadlock, match="or release it first"):
        lock.acquire()
    with lock:
        pass


def test_interrupt_removes_waiter(lock: EtcdLock, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    grant = lock.acquire()
    monkeypatch.setattr(EtcdClient, "await_deletion", interrupt)
    waiting = threading.Event()

    def wait() -> None:
        with pytest.raises(KeyboardInterrupt):
            lock.acquire()
        waiting.set()

    in_thread(wait).join()
    assert waiting.is_set()
    eventually(lambda: len(lock.contenders()) == 1, "only the holder is left")
    grant.release()


@pytest.mark.parametrize("kind", [TimeoutError, ConnectionError, ValueError])
@pytest.mark.parametrize("during", ["watch", "kv/txn"])
@pytest.mark.usefixtures("without_gc")
def test_signal_handler_exception_propagates_to_caller(
    zkfence_etcd: LocalEtcd, lock: EtcdLock, kind: type[Exception], during: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, handled = HTTPConnection.request, threading.Event()

    def handle(*_: object) -> None:
        if not handled.is_set():
            handled.set()
            raise kind("time limit")

    def signal_first(connection: HTTPConnection, method: str, url: str, **options: Any) -> None:
        while url.endswith(during) and not handled.wait(0.01):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        request(connection, method, url, **options)
        sent.put(url)

    sent = SimpleQueue[str]()
    before = signal.signal(signal.SIGUSR1, handle)
    try:
        with lock, zkfence_etcd.client() as other:
            monkeypatch.setattr(HTTPConnection, "request", signal_first)
            with pytest.raises(kind, match="time limit"):
                EtcdLock(other, lock.name, ttl=600).acquire(timeout=TIMEOUT)
            eventually(lambda: sent.get(timeout=TIMEOUT).endswith(during), "no more signals are sent")
            eventually(lambda: len(lock.contenders()) == 1, "only the holder is left")
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_lock_events_are_emitted(lock: EtcdLock) -> None:
    received: list[events.Event] = []
    end = events.listen(received.append)
    with lock:
        pass
    end()
    ours = [type(event) for event in received if isinstance(event, events.LockEvent) and event.lock == lock.name]
    assert ours == [events.Waiting, events.Granted, events.Released]


# --- receivers --------------------------------------------------------------------------------------------------


def test_receivers_reject_stale_token(lock: EtcdLock, tmp_path: Any) -> None:
    stores = [MemoryReceiver(), FileReceiver(tmp_path / "files"), SqliteReceiver(tmp_path / "store.db")]
    with lock as early:
        late = [early.stamp("r") for _ in stores]
        for store in stores:
            store.claim("r", early).write(b"old")
    with lock as grant:
        for store, stamp in zip(stores, late, strict=True):
            report = store.claim("r", grant)
            report.write(b"new")
            with pytest.raises(StaleToken):
                store.apply_stamped("r", b"older", stamp)
            assert report.read() == b"new"
            store.close()


def test_delegate_can_write_until_successor_claims(lock):
    store = MemoryReceiver()
    with lock as grant:
        holder, task = store.claim("r", grant), store.claim("r", grant.delegate())
        for handle in (task, holder, task):
            handle.write(b"in time")
    with lock as grant:
        store.claim("r", grant)
    with pytest.raises(StaleToken):
        task.write(b"late")


def test_token_from_other_namespace_is_rejected(lock: EtcdLock, etcd: EtcdClient) -> None:
    store = MemoryReceiver()
    with lock as grant:
        store.claim("r", grant)
    elsewhere = EtcdLock(etcd, lock.name, namespace=f"/{uuid.uuid4().hex}")  # has a different id, like another cluster
    with elsewhere as grant, pytest.raises(WrongNamespace) as refused:
        store.claim("r", grant)
    assert "ZooKeeper" not in str(refused.value)
    assert refused.value.command == ""


def test_restored_etcd_raises_token_regressed(lock: EtcdLock) -> None:
    store = MemoryReceiver()
    with lock as grant:
        before_the_restore = replace(grant.stamp("r"), token=Token(grant.token + 10**9), holder="gone")
        store.claim("r", before_the_restore)
        with pytest.raises(TokenRegressed, match="etcd confirms") as refused:
            store.claim("r", grant)
        assert refused.value.command == ""


# --- lock loss ---------------------------------------------------------------------------------------------------


def revoke(etcd: EtcdClient, grant: EtcdGrant) -> None:
    call_etcd(etcd, "lease/revoke", ID=str(int(grant.holder, 16)))


def delete(etcd: EtcdClient, grant: EtcdGrant) -> None:
    [held] = EtcdLock(etcd, grant.lock_name).contenders()
    call_etcd(etcd, "kv/deleterange", key=b64encode(held.path.encode()).decode())


@pytest.mark.slow
@pytest.mark.parametrize("take_away", [revoke, delete])
def test_holder_detects_revoked_lease_or_deleted_key(etcd: EtcdClient, take_away: Any) -> None:
    grant = EtcdLock(etcd, uuid.uuid4().hex, ttl=3).acquire()
    handle = MemoryReceiver().claim("r", grant)
    take_away(etcd, grant)
    assert grant.lost.wait(TIMEOUT)
    with pytest.raises(LockLost, match="its lease was revoked, or its key was deleted"):
        grant.check()
    with pytest.raises(LockLost):
        handle.write(b"late")
    grant.release()


def test_close_notifies_holders_and_frees_locks(zkfence_etcd: LocalEtcd, lock: EtcdLock) -> None:
    client, notified = zkfence_etcd.client(), SimpleQueue[EtcdGrant]()
    strict = EtcdLock(client, lock.name, ttl="10m", raise_if_lost=True)
    with strict as released:
        released.on_lost(notified.put)
    with pytest.raises(LockLost), strict as grant:  # noqa: PT012
        grant.on_lost(notified.put)
        client.close()
        assert notified.get(timeout=TIMEOUT) is grant
        lock.acquire(timeout="1m").release()
    grant.on_lost(notified.put)
    assert notified.get(timeout=TIMEOUT) is grant
    assert notified.empty()


@pytest.mark.parametrize("take_away", [revoke, delete])
def test_raise_if_lost_detects_loss_since_last_renewal(etcd, take_away):
    with pytest.raises(LockLost), unique_lock(etcd, raise_if_lost=True) as grant:
        take_away(etcd, grant)


def test_raise_if_lost_does_not_mask_exception(etcd: EtcdClient) -> None:
    with pytest.raises(KeyError), unique_lock(etcd, raise_if_lost=True):  # noqa: PT012
        etcd.close()
        raise KeyError


@pytest.mark.slow
def test_partitioned_holder_expires_before_lock_is_regranted(zkfence_etcd: LocalEtcd, etcd: EtcdClient) -> None:
    name = uuid.uuid4().hex
    with Proxy(zkfence_etcd.endpoint, PlainLink) as proxy, EtcdClient(proxy.address) as cut_off:
        grant = EtcdLock(cut_off, name, ttl=2).acquire()
        lost = grant.lost
        proxy.hold_traffic()
        with EtcdLock(etcd, name).acquire(timeout=TIMEOUT) as other:
            assert grant.remaining() == 0
            with pytest.raises(LockLost, match="etcd did not respond in time"):
                grant.check()
            assert other.token > grant.token
        assert lost.wait(TIMEOUT)
        proxy.heal()
        grant.release()


def test_grant_survives_etcd_restart(zkfence_etcd: LocalEtcd, lock: EtcdLock) -> None:
    with lock as grant:
        zkfence_etcd.kill()
        zkfence_etcd.restart()
        assert lock.try_acquire() is None
        grant.check()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_inherits_no_grant_but_can_acquire(lock: EtcdLock, etcd: EtcdClient) -> None:
    with lock as grant:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                with pytest.raises(ForkedError):
                    grant.check()
                assert grant.lost.is_set()
                grant.release()
                assert lock.try_acquire() is None
                with unique_lock(etcd):
                    etcd.close()
                    status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        grant.check()
        assert lock.try_acquire() is None


# --- request and server failures ---------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["lease/grant", "kv/txn", "lease/revoke"])
def test_lost_response_is_retried_safely(lock: EtcdLock, method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    post, lost = EtcdClient._post, []

    def lose_the_first(client: EtcdClient, called: str, *arguments: Any, **options: Any) -> Any:
        answer = post(client, called, *arguments, **options)
        if called == method and not lost:
            lost.append(answer)
            raise ProtocolError("lost")
        return answer

    monkeypatch.setattr(EtcdClient, "_post", lose_the_first)
    with lock as grant:
        assert [each.token for each in lock.contenders()] == [grant.token]
    assert lock.contenders() == []
    assert lost


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (2, "raft proposal dropped"),
        (9, "etcdserver: not leader"),
        (14, "etcdserver: no leader"),
        (9, "etcdserver: rpc not supported for learner"),  # as in 3.6; earlier versions use code 14
    ],
)
def test_requests_are_retried_during_leader_or_member_change(
    zkfence_etcd: LocalEtcd, code: int, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with EtcdClient([zkfence_etcd.endpoint] * 3, user="worker") as client:
        post, failed = client._post, set()

        def fail_once(method: str, *arguments: Any, **options: Any) -> Any:
            if method in failed:
                return post(method, *arguments, **options)
            failed.add(method)
            return HTTPResponse(json.dumps({"error": message, "message": message, "code": code}).encode(), status=500)

        monkeypatch.setattr(client, "_post", fail_once)
        lock = unique_lock(client)
        lock.acquire().release()
        assert lock.contenders() == []
    assert failed >= {"auth/authenticate", "lease/grant", "kv/txn", "lease/revoke"}


def test_lease_renewal_is_retried_if_response_has_old_raft_term(
    etcd: EtcdClient, lock: EtcdLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def in_an_old_term(*arguments: Any) -> Any:
        monkeypatch.undo()
        response = etcd.ask(*arguments)
        response["result"]["header"]["raft_term"] = "0"
        return response

    with lock as grant:
        deadline = grant._lease.ends_at
        monkeypatch.setattr(etcd, "ask", in_an_old_term)
        assert grant._lease.renew(now() + TIMEOUT)
        assert grant._lease.ends_at > deadline


def test_delayed_renewal_response_does_not_extend_deadline_beyond_lease(
    etcd: EtcdClient, lock: EtcdLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond_late(*arguments: Any) -> Any:
        monkeypatch.undo()
        response = etcd.ask(*arguments)
        monkeypatch.setattr("zkfence._etcd._grant.now", lambda: now() + 400)
        return response

    with lock as grant:
        monkeypatch.setattr(etcd, "ask", respond_late)
        assert grant._lease.renew(now() + TIMEOUT)
        assert 0 < grant.remaining() < 600 - 400


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["compaction", "silent watch"])
def test_waiter_detects_release_missed_by_watch(
    zkfence_etcd: LocalEtcd, lock: EtcdLock, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def release_first(key: str, revision: int, until: float) -> None:
        grant.release()
        if fault == "compaction":
            monkeypatch.undo()
            call_etcd(
                other,
                "kv/compaction",
                revision=call_etcd(other, "kv/range", key=key)["header"]["revision"],
                physical=True,
            )
            other.await_deletion(key, revision, until)
        else:
            time.sleep(max(0, until - now()))

    with lock as grant, zkfence_etcd.client() as other:
        monkeypatch.setattr(other, "await_deletion", release_first)
        with EtcdLock(other, lock.name, ttl=600 if fault == "compaction" else 2).acquire(timeout=TIMEOUT) as successor:
            assert successor.token > grant.token


def test_fails_over_to_next_endpoint(zkfence_etcd: LocalEtcd, closed_address: str) -> None:
    with EtcdClient(f"{closed_address}, http://{zkfence_etcd.endpoint}") as client, unique_lock(client) as grant:
        grant.check()


def test_unreachable_etcd_raises_instead_of_reporting_busy(closed_address: str) -> None:
    with EtcdClient(closed_address) as client:
        with pytest.raises(NoAnswer, match=r"etcd did not respond within 0\.1 s"):
            EtcdLock(client, "a").acquire(timeout=0.1)
        with pytest.raises(NotConnected, match="no etcd server responds"):
            EtcdLock(client, "a", ttl=1).try_acquire()
    with pytest.raises(NotConnected, match="closed"):
        EtcdLock(client, "a").acquire()


def test_authentication_with_user_and_password(zkfence_etcd: LocalEtcd) -> None:
    with (
        zkfence_etcd.client(user="root", password="secret") as root,
        zkfence_etcd.client() as stranger,
        zkfence_etcd.client(user="root", password="wrong") as wrong_password,
    ):
        with unique_lock(root):  # authentication is still disabled here
            enable_authentication(root)
        try:
            with unique_lock(root):
                pass
            with pytest.raises(zkfence.AccessDenied, match="user="):
                unique_lock(stranger).acquire()
            with pytest.raises(zkfence.AccessDenied, match="'root'"):
                unique_lock(wrong_password).acquire()
        finally:
            call_etcd(root, "auth/disable")


def test_grant_survives_etcd_auth_change(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("a secret for signatures")
    # unlike simple tokens, JWTs are invalidated by every auth change
    options = [f"--auth-token=jwt,sign-method=HS256,priv-key={secret}"]
    with LocalEtcd(options=options) as server, server.client(user="root", password="secret") as root:
        enable_authentication(root)
        with server.client(user="root", password="secret") as worker, unique_lock(worker) as grant:
            call_etcd(root, "auth/role/add", name="another")
            assert [each.token for each in EtcdLock(worker, grant.lock_name).contenders()] == [grant.token]


@pytest.mark.slow
def test_request_is_retried_if_another_thread_logs_in_first(monkeypatch: pytest.MonkeyPatch) -> None:
    def respond_late(*arguments: Any) -> Any:
        monkeypatch.undo()
        rejection = worker._post(*arguments)
        in_thread(lock.contenders).join()
        return rejection

    with LocalEtcd() as server, server.client(user="root", password="secret") as worker:
        lock = unique_lock(worker)
        enable_authentication(worker)
        monkeypatch.setattr(worker, "_post", respond_late)
        assert lock.contenders() == []


@pytest.mark.slow
def test_threads_share_one_login_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    def record(method: str, *arguments: Any) -> Any:
        response = post(method, *arguments)
        answered.append(method)
        return response

    with LocalEtcd() as server, server.client(user="root", password="secret") as worker:
        enable_authentication(worker)
        lock, post, answered = unique_lock(worker), worker._post, list[str]()
        lock.contenders()
        server.pause()
        with pytest.raises(NotConnected):
            EtcdLock(worker, "brief", ttl=2).contenders()
        monkeypatch.setattr(worker, "_post", record)
        threads = [in_thread(lock.contenders) for _ in range(8)]
        server.resume()
        for thread in threads:
            thread.join()
        assert answered.count("kv/range") >= len(threads)
        assert answered.count("auth/authenticate") <= 1


PATCHED_LATE = """
import sys, gevent.monkey
from zkfence.etcd import EtcdClient, EtcdLock
client = EtcdClient(sys.argv[1], user="root", password="secret")
gevent.monkey.patch_all(ssl=False)
jobs = [gevent.spawn(lambda n: EtcdLock(client, f"job-{n}").acquire(timeout=10).release(), n) for n in range(4)]
gevent.joinall(jobs, raise_error=True)
"""


@pytest.mark.slow
def test_greenlets_log_in_if_gevent_patches_after_the_client_is_created() -> None:
    with LocalEtcd() as server, server.client() as admin:
        enable_authentication(admin)
        subprocess.run([sys.executable, "-c", PATCHED_LATE, server.endpoint], check=True, timeout=60)


@pytest.mark.slow
def test_logged_in_worker_recovers_after_etcd_is_rebuilt(tmp_path: Path) -> None:
    with (
        LocalEtcd(options=[f"--data-dir={tmp_path}/data"]) as server,
        server.client(user="root", password="secret") as worker,
    ):
        lock = unique_lock(worker)
        for _ in range(30):  # advance the Raft index beyond what the new cluster will reach
            lock.acquire().release()
        enable_authentication(worker)
        lock.acquire().release()

        server.kill()
        shutil.rmtree(tmp_path / "data")
        server.restart()
        with server.client() as operator:
            enable_authentication(operator)

        lock.acquire(timeout=TIMEOUT).release()


def test_watch_on_compacted_revision_returns_before_timeout(etcd: EtcdClient) -> None:
    key = b64encode(uuid.uuid4().bytes).decode()
    call_etcd(etcd, "kv/put", key=key)
    revision = int(call_etcd(etcd, "kv/put", key=key)["header"]["revision"])
    call_etcd(etcd, "kv/compaction", revision=str(revision))
    until = now() + TIMEOUT
    etcd.await_deletion(key, revision - 2, until)
    assert now() < until


@pytest.mark.parametrize("value", ["", "text", "7", "[7]"])
def test_key_of_other_program_blocks_acquisition(lock: EtcdLock, etcd: EtcdClient, value: str) -> None:
    """The key could belong to ``etcdctl lock`` or to Go's ``concurrency.Mutex``."""
    key = f"/zkfence/locks/{lock.name.replace('/', '%2F')}/694d77aa9e38260f"
    call_etcd(etcd, "kv/put", key=b64encode(key.encode()).decode(), value=b64encode(value.encode()).decode())
    assert lock.try_acquire() is None
    eventually_raises(LockTimeout, f"another program, with the key {key}", lambda: lock.acquire(timeout=0.1))


@pytest.mark.parametrize(
    ("version", "members", "is_safe"),
    [("3.4.20", 1, False), ("3.4.21", 1, True), ("3.5.4", 1, False), ("3.5.4", 3, True), ("3.5.40", 1, True)],
)
def test_single_server_that_can_repeat_a_revision_is_refused(zkfence_etcd, monkeypatch, version, members, is_safe):
    answers = {"maintenance/status": {"version": version}, "cluster/member/list": {"members": [{}] * members}}
    with EtcdClient(zkfence_etcd.endpoint) as client:
        ask = client.ask
        monkeypatch.setattr(client, "ask", lambda name, *rest, **more: answers.get(name) or ask(name, *rest, **more))
        with nullcontext() if is_safe else pytest.raises(LockError, match=r"Upgrade to 3\.4\.21"):
            unique_lock(client).acquire().release()


def test_etcd_error_message_is_propagated(etcd: EtcdClient) -> None:
    with pytest.raises(EtcdFailed, match="too large lease TTL"):
        EtcdLock(etcd, "a", ttl=10**10).acquire()


@pytest.mark.parametrize("endpoints", ["", "etcd1:port", "ftp://etcd1", "http://etcd1/v3", "http://me:secret@etcd1"])
def test_invalid_endpoint_is_rejected(endpoints: str) -> None:
    with pytest.raises(ValueError, match="'host:2379'") as caught:
        EtcdClient(endpoints)
    assert "secret" not in str(caught.value)


def test_tls_argument_rejects_certificate_path() -> None:
    with pytest.raises(TypeError, match="cafile="):
        EtcdClient("https://etcd1", tls="ca.pem")  # type: ignore[arg-type]


# --- max_hold ----------------------------------------------------------------------------------------------------


def test_hung_holder_is_notified_and_gives_way(etcd: EtcdClient, zkfence_etcd: LocalEtcd) -> None:
    lock = unique_lock(etcd, max_hold="50ms")
    with zkfence_etcd.client() as other, lock as grant:
        lost = grant.lost
        with EtcdLock(other, lock.name, ttl=600).acquire(timeout=TIMEOUT) as successor:
            assert lost.is_set()
            with pytest.raises(LockLost, match=r"longer than max_hold \(0.05 s\)"):
                grant.check()
            grant.release()
            assert [each.holder for each in lock.contenders()] == [successor.holder]


def test_max_hold_is_part_of_the_deadline(etcd: EtcdClient, monkeypatch: pytest.MonkeyPatch) -> None:
    lock = unique_lock(etcd, max_hold=100, raise_if_lost=True)
    with lock as quick:
        assert 0 < quick.remaining() <= 100
    with pytest.raises(LockLost, match="max_hold"), lock:
        monkeypatch.setattr("zkfence._etcd._grant.now", lambda: now() + 100)
    assert not quick.lost.is_set()


@pytest.mark.parametrize("value", [0, -1, float("nan"), True, "soon"])
def test_invalid_max_hold_is_refused(etcd: EtcdClient, value: Any) -> None:
    with pytest.raises(ValueError, match="max_hold must be a positive number"):
        unique_lock(etcd, max_hold=value)
