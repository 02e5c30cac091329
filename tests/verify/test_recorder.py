"""Tests that the recording wrappers for locks and receivers preserve behavior and record each operation."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import zkfence
from zkfence.etcd import EtcdLock
from zkfence.testing import LocalEnsemble, LocalEtcd
from zkfence.verify import Operation, Recorder, check, read_history
from zkfence_receivers import (
    AlreadyApplied,
    Mark,
    MemoryReceiver,
    OutcomeUnknown,
    Reply,
    Request,
    StaleToken,
    Stamp,
    StoreFailed,
    Token,
    aio,
)

STAMP = Stamp(Token(7), "ns/a", "guid", op=1)


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[Recorder]:
    with Recorder(tmp_path) as recorder:
        yield recorder


@pytest.fixture
def zk(zkfence_ensemble: LocalEnsemble) -> Iterator[zkfence.Client]:
    with zkfence.connect(zkfence_ensemble.hosts) as client:
        yield client


def recorded(directory: Path) -> list[Operation]:
    history = read_history(directory)
    assert check(history).violations == []
    return history.operations


def test_sync_lock_operations_are_recorded(
    zk: zkfence.Client, zkfence_namespace: str, recorder: Recorder, tmp_path: Path
) -> None:
    lock = recorder.lock(zkfence.FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=True))
    store = recorder.receiver(MemoryReceiver())
    with lock as grant:
        assert lock.name == "a"
        assert grant.remaining() > 0
        store.claim("r", grant).write(b"1")
        with lock.acquire(timeout=1.0) as again:
            assert again.token == grant.token
            again.check()
    other = recorder.lock(zkfence.FencedLock(zk, "a", namespace=zkfence_namespace))
    held = other.try_acquire()
    assert held is not None
    with pytest.raises(zkfence.WouldDeadlock):
        other.acquire()
    held.release()
    with pytest.raises(zkfence.GrantReleased):
        held.stamp("r")
    operations = recorded(tmp_path)
    assert [f"{each.action} {each.outcome}{each.error and ' ' + each.error}" for each in operations] == [
        "acquire ok", "claim ok", "write ok", "acquire ok", "check ok", "release ok", "release ok",
        "acquire ok", "acquire fail WouldDeadlock", "release ok", "stamp fail GrantReleased",
    ]  # fmt: skip
    assert operations[0].lock == operations[1].lock != "a"
    assert operations[0].token == operations[1].token == grant.token


def test_interleaved_writes_of_grant_and_delegate_are_recorded_as_ok(zk, zkfence_namespace, recorder, tmp_path):
    store = recorder.receiver(MemoryReceiver())
    with recorder.lock(zkfence.FencedLock(zk, "a", namespace=zkfence_namespace)) as grant:
        handles = [store.claim("r", grant), store.claim("r", grant.delegate())]
        for number, handle in enumerate(handles * 2):
            handle.write(b"%d" % number)
            handle.read()
    assert {each.outcome for each in recorded(tmp_path)} == {"ok"}


def test_asyncio_lock_operations_are_recorded(
    zk: zkfence.Client, zkfence_namespace: str, recorder: Recorder, tmp_path: Path
) -> None:
    async def work() -> None:
        lock = recorder.lock(zkfence.aio.FencedLock(zk, "a", namespace=zkfence_namespace))
        store = recorder.receiver(aio.in_threads(MemoryReceiver()))
        async with lock as grant:
            report = await store.claim("r", grant)
            await report.write(b"1")
            assert await report.read() == b"1"
            assert await lock.try_acquire() is None
        async with lock.acquire(timeout=60) as grant:
            mark = await store.mark("r")
            assert mark is not None
            assert mark.token < grant.token

    asyncio.run(work())
    assert [f"{each.action} {each.outcome}" for each in recorded(tmp_path)] == [
        "acquire ok", "claim ok", "write ok", "read ok", "acquire fail", "release ok",
        "acquire ok", "mark ok", "release ok",
    ]  # fmt: skip


def test_etcd_lock_operations_are_recorded(zkfence_etcd: LocalEtcd, recorder: Recorder, tmp_path: Path) -> None:
    store = recorder.receiver(MemoryReceiver())
    with zkfence_etcd.client() as etcd:
        lock = recorder.lock(EtcdLock(etcd, "recorded"))
        with lock as grant:
            store.claim("r", grant).write(b"1")
            grant.check()
            assert lock.try_acquire() is None
        assert lock.contenders() == []
    operations = recorded(tmp_path)
    assert [f"{each.action} {each.outcome}" for each in operations] == [
        "acquire ok", "claim ok", "write ok", "check ok", "acquire fail", "release ok",
    ]  # fmt: skip
    assert operations[0].lock == operations[1].lock != "recorded"
    assert operations[0].token == operations[1].token == grant.token
    assert operations[3].completed < operations[3].fields["deadline"]


def test_history_path_expands_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with Recorder("~/history") as recorder:
        recorder.invoke("work").ok()
    assert len(list((tmp_path / "history").iterdir())) == 1
    assert len(read_history("~/history").operations) == 1


class Failing(MemoryReceiver):
    def __init__(self, error: BaseException) -> None:
        super().__init__()
        self._error = error

    def perform(self, request: Request) -> Reply:
        raise self._error


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (StaleToken("r", STAMP, Mark(Token(9))), "fail"),
        (StoreFailed("r", "the disk is full"), "fail"),
        (AlreadyApplied("r", STAMP), "ok"),
        (OutcomeUnknown("r", STAMP, "no answer"), "info"),
        (KeyboardInterrupt(), "info"),
        (RuntimeError("a bug"), "info"),
    ],
)
def test_error_type_determines_recorded_outcome(
    recorder: Recorder, tmp_path: Path, error: BaseException, outcome: str
) -> None:
    with pytest.raises(type(error)):
        recorder.receiver(Failing(error), store="s").apply_stamped("r", b"1", STAMP)
    [operation] = read_history(tmp_path).operations
    assert (operation.outcome, operation.resource) == (outcome, "s:r")


@pytest.mark.parametrize("data", [b"new\n", b"old\nhalf a line"])
def test_appending_mode_rejects_non_append_write(recorder: Recorder, data: bytes) -> None:
    store = recorder.receiver(MemoryReceiver(), appending=True)
    report = store.claim("r", STAMP)
    with pytest.raises(ValueError, match="append-only"):
        report.write(b"old\n")  # an append requires a preceding read
    report.read()
    report.write(b"old\n")
    with pytest.raises(ValueError, match="append-only"):
        report.write(data)
    report.write(b"old\nnew\n")
