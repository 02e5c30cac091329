"""A correct receiver, and variants with one bug each.

``tests/receivers/test_conformance.py`` runs the conformance kit on them. pytest does not collect this module by
default.
"""

import contextlib
import fcntl
import json
import os
import random
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import ClassVar

import pytest

from zkfence_receivers import (
    Mark,
    MarkCorrupt,
    Mode,
    OutOfOrder,
    Receiver,
    ReceiverError,
    Reply,
    Request,
    Reset,
    StaleToken,
    StoreBusy,
    StoreFailed,
    Token,
    aio,
)
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance
from zkfence_receivers.words import (
    CLAIMS,
    MAX_TOKEN,
    Action,
    Decision,
    Stamp,
    Verdict,
    check_name,
    with_reply,
)

OLDER = "older:"  # prefix of marks in an earlier format


class Disk:
    """In-memory storage for JSON marks, data and reset records. `restart` discards unflushed changes."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.marks: dict[str, str] = {}
        self.data: dict[str, bytes] = {}
        self.resets: list[tuple[str, str]] = []
        self.broken: set[str] = set()
        self.flush()

    def flush(self) -> None:
        self.flushed = self.marks.copy(), self.data.copy(), self.resets.copy()

    def restart(self) -> None:
        marks, data, resets = self.flushed
        self.marks, self.data, self.resets = marks.copy(), data.copy(), resets.copy()


class Good(Receiver):
    """A correct receiver, split into small methods that the buggy variants override."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk

    def mark(self, resource: str) -> Mark | None:
        with self.locked():
            return self.get_mark(check_name(resource, "resource"))

    def perform(self, request: Request) -> Reply:
        with self.locked():
            data = self.disk.data.get(request.resource)
            decision = self.judge(request, self.get_mark(request.resource), data)
            if decision.verdict is Verdict.DUPLICATE:
                return self.duplicate_reply(decision)
            mark = decision.mark
            if request.action is Action.DELETE and mark is not None:
                mark = with_reply(mark, request.stamp, b"0" if data is None else b"1")
            self.change(request, mark)
            self.flush(request)
            return Reply(data=data if request.action is Action.READ else None, existed=data is not None)

    def locked(self) -> AbstractContextManager[object]:
        return self.disk.lock

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return request.judge(mark, data_present=data is not None)

    def duplicate_reply(self, decision: Decision) -> Reply:
        assert decision.mark is not None
        return Reply(existed=decision.mark.reply == b"1", duplicate=True)

    def change(self, request: Request, mark: Mark | None) -> None:
        if request.action in (Action.WRITE, Action.CHANGE):
            if request.resource in self.disk.broken:
                raise StoreFailed(request.resource, "broken")
            self.put_data(request)
        elif request.action is Action.DELETE:
            self.disk.data.pop(request.resource, None)
        if mark is not None:
            self.put_mark(request.resource, mark)

    def put_data(self, request: Request) -> None:
        self.disk.data[request.resource] = request.payload

    def get_mark(self, resource: str) -> Mark | None:
        text = self.disk.marks.get(resource)
        return None if text is None else self.read_mark(text, resource)

    def read_mark(self, text: str, resource: str) -> Mark:
        return Mark.from_json(text.removeprefix(OLDER), resource)

    def put_mark(self, resource: str, mark: Mark) -> None:
        self.disk.marks[resource] = mark.to_json()

    def flush(self, request: Request) -> None:
        self.disk.flush()

    def put_reset(self, reset: Reset) -> None:
        with self.locked():
            if self.get_mark(reset.resource) != reset.before:
                raise ReceiverError(reset.resource, "the mark has changed")
            self.record(reset)
            self.put_mark(reset.resource, reset.after)
            self.disk.flush()

    def record(self, reset: Reset) -> None:
        self.disk.resets.append((reset.resource, reset.to_json()))


# --- critical bugs ----------------------------------------------------------------------------------------------------


class AdmitsRandomTokens(Good):
    def __init__(self, disk: Disk) -> None:
        super().__init__(disk)
        self.rng = random.Random(1)  # fixed seed for reproducibility

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None and self.rng.random() < 0.5:
            mark = replace(mark, token=min(mark.token, request.stamp.token), written=None)
        return super().judge(request, mark, data)


class ForgetsOnRestart(Good):
    """Keeps its marks only in memory."""

    def flush(self, request: Request) -> None:
        self.disk.flushed = {}, self.disk.data.copy(), []


class ChecksAndWritesInTwoSteps(Good):
    def locked(self) -> AbstractContextManager[object]:
        return contextlib.nullcontext()


class ComparesAsFloats(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        def rounded(token: Token) -> Token:
            return Token(min(int(float(token)), MAX_TOKEN))

        if mark is not None:
            written = None if mark.written is None else rounded(mark.written)
            mark = replace(mark, token=rounded(mark.token), written=written)
        stamp = replace(request.stamp, token=rounded(request.stamp.token))
        decision = super().judge(replace(request, stamp=stamp), mark, data)
        after = decision.mark
        if after is not None and after.token == stamp.token:
            after = replace(after, token=request.stamp.token, written=after.written and request.stamp.token)
        return replace(decision, mark=after)


# --- token comparison -------------------------------------------------------------------------------------------------


class ComparesAsText(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None and str(request.stamp.token) < str(mark.token):
            raise StaleToken(request.resource, request.stamp, mark)
        if mark is not None:
            mark = replace(mark, token=min(mark.token, request.stamp.token), written=None)
        return super().judge(request, mark, data)


class AcceptsTheTokenBelow(Good):
    """Has an off-by-one error in the token comparison."""

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None and mark.token == request.stamp.token + 1:
            mark = replace(mark, token=request.stamp.token, written=None, holder=request.stamp.holder, op=0)
        return super().judge(request, mark, data)


class AcceptsAnotherHolderOfTheToken(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None and mark.token == request.stamp.token and mark.holder != request.stamp.holder:
            mark = replace(mark, holder=request.stamp.holder, op=0)
        return super().judge(request, mark, data)


class AllowsStaleReads(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if request.action is Action.READ:
            return Decision(Verdict.ADMITTED, mark)
        return super().judge(request, mark, data)


class LetsReadersWrite(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return super().judge(replace(request, stamp=replace(request.stamp, mode=Mode.WRITE)), mark, data)


class ReadClaimLowersMark(Good):
    def change(self, request: Request, mark: Mark | None) -> None:
        if request.action in CLAIMS and request.stamp.mode is Mode.READ and mark is not None:
            mark = replace(mark, token=request.stamp.token, holder=request.stamp.holder)
        super().change(request, mark)


class ReadClaimRaisesWritten(Good):
    def change(self, request: Request, mark: Mark | None) -> None:
        if request.action in CLAIMS and request.stamp.mode is Mode.READ and mark is not None:
            mark = replace(mark, written=mark.token)
        super().change(request, mark)


class RefusesWithoutReason(Good):
    """Rejects a valid holder's second write."""

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if request.action is Action.WRITE and mark is not None and mark.written == request.stamp.token:
            raise StaleToken(request.resource, request.stamp, mark)
        return super().judge(request, mark, data)


# --- lock pinning and unfenced data ----------------------------------------------------------------------------------


class DoesNotPinTheLock(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None:
            mark = replace(mark, lock=request.stamp.lock)
        return super().judge(request, mark, data)


class PinsTheNamespaceOnly(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None and mark.lock.partition("/")[0] == request.stamp.lock.partition("/")[0]:
            mark = replace(mark, lock=request.stamp.lock)
        return super().judge(request, mark, data)


class TakesUnfencedData(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return super().judge(replace(request, claimed=False), mark, None if mark is None else data)


class AdoptsWithoutTheData(Good):
    def change(self, request: Request, mark: Mark | None) -> None:
        if request.action is Action.ADOPT:
            self.disk.data.pop(request.resource, None)
        super().change(request, mark)


class IgnoresLostClaims(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return super().judge(replace(request, claimed=False), mark, data)


# --- atomicity and durability ----------------------------------------------------------------------------------------


def make_system_call() -> None:
    """Make a system call. The kit pauses threads after such calls, so it hits the race window reliably."""
    os.getppid()


class DeletesInTwoSteps(Good):
    def perform(self, request: Request) -> Reply:
        if request.action is not Action.DELETE:
            return super().perform(request)
        with self.locked():
            data = self.disk.data.get(request.resource)
            decision = self.judge(request, self.get_mark(request.resource), data)
        if decision.verdict is Verdict.DUPLICATE:
            return self.duplicate_reply(decision)
        assert decision.mark is not None
        make_system_call()
        with self.locked():
            mark = with_reply(decision.mark, request.stamp, b"0" if data is None else b"1")
            self.change(request, mark)
            self.flush(request)
        return Reply(existed=data is not None)


class ClaimsInTwoSteps(Good):
    def perform(self, request: Request) -> Reply:
        if request.action not in CLAIMS:
            return super().perform(request)
        with self.locked():
            mark = self.get_mark(request.resource)
            decision = self.judge(request, mark, self.disk.data.get(request.resource))
        make_system_call()
        with self.locked():
            self.change(request, decision.mark)
            self.flush(request)
        return Reply(duplicate=decision.verdict is Verdict.DUPLICATE)


class PutsDataAndMarkInTwoSteps(Good):
    """Releases its lock between writing the data and the mark, so a claim can interleave."""

    def put_data(self, request: Request) -> None:
        super().put_data(request)
        self.disk.lock.release()
        make_system_call()
        self.disk.lock.acquire()


class ReleasesLockBriefly(Good):
    """Releases its lock around one system call among hundreds of executed lines. Waiters poll for the lock."""

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        while not self.disk.lock.acquire(blocking=False):
            time.sleep(0.002)
        try:
            yield
        finally:
            self.disk.lock.release()

    def change(self, request: Request, mark: Mark | None) -> None:
        lines = 0
        while lines < 500:
            lines += 1
        self.disk.lock.release()
        make_system_call()
        self.disk.lock.acquire()
        super().change(request, mark)


class LocksOnlyExistingMarks(Good):
    """Locks only existing marks, like a row lock, so two first requests can race."""

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        decision = super().judge(request, mark, data)
        if mark is None:
            self.disk.lock.release()
            make_system_call()
            self.disk.lock.acquire()
        return decision


class DoesNotFlushClaims(Good):
    def flush(self, request: Request) -> None:
        if request.action not in CLAIMS:
            super().flush(request)


class DoesNotFlushWrites(Good):
    def flush(self, request: Request) -> None:
        if request.action is not Action.WRITE:
            super().flush(request)


class DoesNotClaim(Good):
    """Ignores claims on an existing mark, so only a write raises the mark."""

    def change(self, request: Request, mark: Mark | None) -> None:
        if request.action not in CLAIMS or mark is None or not self.get_mark(request.resource):
            super().change(request, mark)

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return super().judge(replace(request, claimed=False), mark, data)


class DeletesTheMarkWithTheData(Good):
    def change(self, request: Request, mark: Mark | None) -> None:
        super().change(request, mark)
        if request.action is Action.DELETE:
            self.disk.marks.pop(request.resource, None)


class RecordsTheOpWithoutItsData(Good):
    def change(self, request: Request, mark: Mark | None) -> None:
        if mark is not None:
            self.put_mark(request.resource, mark)
        super().change(request, mark)


class WritesHalfOfAFailedChange(Good):
    def change(self, request: Request, mark: Mark | None) -> None:
        if request.action is Action.WRITE and request.resource in self.disk.broken:
            self.disk.data[request.resource] = request.payload[:1000]
        super().change(request, mark)


class ChangesTheMarkOnARefusal(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        try:
            return super().judge(request, mark, data)
        except StaleToken:
            assert mark is not None
            self.put_mark(request.resource, replace(mark, op=0))
            raise


class ChangesTheDataOnARefusal(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        try:
            return super().judge(request, mark, data)
        except StaleToken:
            if request.action is Action.WRITE:
                self.put_data(request)
            raise


# --- order and duplicates ---------------------------------------------------------------------------------------------


class ReappliesDuplicates(Good):
    """Ignores the op, so duplicate requests are applied again."""

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return super().judge(request, None if mark is None else replace(mark, op=0), data)


class AcknowledgesOutOfOrder(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        try:
            return super().judge(request, mark, data)
        except OutOfOrder:
            return Decision(Verdict.DUPLICATE, mark)


class AcknowledgesAnotherPayload(Good):
    """Does not compare the digests of requests with the same op."""

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if mark is not None and mark.op == request.stamp.op:
            mark = replace(mark, digest=request.digest)
        return super().judge(request, mark, data)


class ForgetsReplies(Good):
    def duplicate_reply(self, decision: Decision) -> Reply:
        return Reply(duplicate=True)


class RejectsDuplicates(Good):
    def duplicate_reply(self, decision: Decision) -> Reply:
        assert decision.mark is not None
        raise OutOfOrder("r", Stamp(decision.mark.token, op=decision.mark.op), decision.mark)


class TrustsCachedMark(Good):
    """Uses its cached mark whenever the stored mark has the same digest."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(disk)
        self.cache: dict[str, Mark | None] = {}

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        known = self.cache.get(request.resource)
        if mark is not None and known is not None and mark.digest == known.digest:
            mark = known
        decision = super().judge(request, mark, data)
        self.cache[request.resource] = decision.mark
        return decision


class CountsOpsIn32Bits(Good):
    def put_mark(self, resource: str, mark: Mark) -> None:
        super().put_mark(resource, replace(mark, op=mark.op % 2**32))


class DoesNotCountClaims(Good):
    """Does not record the op of a claim, so a holder's delayed write can be applied after its second claim."""

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        if request.action in CLAIMS:
            request = replace(request, stamp=replace(request.stamp, op=None))
        return super().judge(request, mark, data)


# --- errors, names, formats, resets -----------------------------------------------------------------------------------


class RetriedStaleToken(StaleToken, ConnectionError):
    pass


class RaisesRetryableRejection(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        try:
            return super().judge(request, mark, data)
        except StaleToken as error:
            raise RetriedStaleToken(error.resource, error.stamp, error.mark) from error


class ReportsWrongMark(Good):
    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        try:
            return super().judge(request, mark, data)
        except StaleToken as error:
            assert mark is not None
            raise StaleToken(error.resource, error.stamp, replace(mark, token=Token(MAX_TOKEN))) from error


class FoldsNames(Good):
    def perform(self, request: Request) -> Reply:
        return super().perform(replace(request, resource=request.resource.lower()))

    def mark(self, resource: str) -> Mark | None:
        return super().mark(check_name(resource, "resource").lower())


class ReadsNewerFormats(Good):
    def get_mark(self, resource: str) -> Mark | None:
        text = self.disk.marks.get(resource)
        with contextlib.suppress(ValueError):
            text = text and json.dumps({**json.loads(text), "v": 1})
        return None if text is None else Mark.from_json(text, resource)


class ReadsNoEarlierFormat(Good):
    def read_mark(self, text: str, resource: str) -> Mark:
        return Mark.from_json(text, resource)


class IgnoresCorruptMark(Good):
    def get_mark(self, resource: str) -> Mark | None:
        try:
            return super().get_mark(resource)
        except MarkCorrupt:
            return None

    def judge(self, request: Request, mark: Mark | None, data: bytes | None) -> Decision:
        return super().judge(request, mark, None if mark is None else data)


class ResetsUnconditionally(Good):
    def put_reset(self, reset: Reset) -> None:
        with self.locked():
            self.record(reset)
            self.put_mark(reset.resource, reset.after)


class DoesNotFlushResets(Good):
    def put_reset(self, reset: Reset) -> None:
        with self.locked():
            flushed = self.disk.flushed
            super().put_reset(reset)
            self.disk.flushed = flushed


class KeepsNoRecordOfResets(Good):
    def record(self, reset: Reset) -> None:
        pass


class DiskHarness(Harness):
    def __init__(self, make: Callable[[Disk], Receiver]) -> None:
        self._make = make
        self.disk = Disk()

    def open(self) -> Receiver | aio.Receiver:
        return self._make(self.disk)

    def data(self, resource: str) -> bytes | None:
        return self.disk.data.get(resource)

    def plant(self, resource: str, data: bytes) -> None:
        self.disk.data[resource] = data

    def forget(self, resource: str) -> None:
        self.disk.data.pop(resource, None)
        self.disk.marks.pop(resource, None)

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        self.disk.broken.add(resource)
        try:
            yield
        finally:
            self.disk.broken.clear()

    def restart(self) -> None:
        with self.disk.lock:
            self.disk.restart()

    def set_mark_version(self, resource: str, version: int) -> None:
        self.disk.marks[resource] = json.dumps({**json.loads(self.disk.marks[resource]), "v": version})

    def plant_older_mark(self, resource: str, mark: Mark) -> None:
        self.disk.marks[resource] = f"{OLDER}{mark.to_json()}"

    def corrupt_mark(self, resource: str) -> None:
        self.disk.marks[resource] = self.disk.marks[resource][:-5]

    def resets(self, resource: str) -> Sequence[str]:
        return [record for name, record in self.disk.resets if name == resource]

    def change(self, receiver: Receiver | aio.Receiver, resource: str, stamp: Stamp, payload: bytes) -> Reply:
        assert isinstance(receiver, Receiver)
        return receiver.perform(Request(resource, Action.CHANGE, stamp, payload))


class QuickConformance(ReceiverConformance):
    """The full conformance kit, with the smallest sizes that reliably detect each bug."""

    required = HOOKS.keys() - {"opener"}
    seconds = 0.2
    stops = 30
    seeds = range(3)
    kills = 2


def _kit_for(receiver: type[Good]) -> type[QuickConformance]:
    class Kit(QuickConformance):
        @pytest.fixture
        def harness(self) -> Harness:
            return DiskHarness(receiver)

    Kit.__name__ = Kit.__qualname__ = f"Test{receiver.__name__}"
    return Kit


def _all(root: type[Good]) -> Iterator[type[Good]]:
    yield root
    for kind in root.__subclasses__():
        yield from _all(kind)


globals().update({f"Test{receiver.__name__}": _kit_for(receiver) for receiver in _all(Good)})


# --- asyncio ----------------------------------------------------------------------------------------------------------


class GoodAsync(aio.Receiver):
    def __init__(self, disk: Disk) -> None:
        self.blocking = Good(disk)

    async def mark(self, resource: str) -> Mark | None:
        return self.blocking.mark(resource)

    async def perform(self, request: Request) -> Reply:
        return self.blocking.perform(request)

    async def put_reset(self, reset: Reset) -> None:
        self.blocking.put_reset(reset)


class TwoStepsAsync(GoodAsync):
    """Checks and writes non-atomically, like a driver that awaits the store twice."""

    def __init__(self, disk: Disk) -> None:
        self.blocking = ChecksAndWritesInTwoSteps(disk)


class AsyncHarness(DiskHarness):
    def change(self, receiver: Receiver | aio.Receiver, resource: str, stamp: Stamp, payload: bytes) -> Reply:
        assert isinstance(receiver, GoodAsync)
        return receiver.blocking.perform(Request(resource, Action.CHANGE, stamp, payload))


class TestGoodAsync(QuickConformance):
    @pytest.fixture
    def harness(self) -> Harness:
        return AsyncHarness(GoodAsync)


class TestTwoStepsAsync(QuickConformance):
    @pytest.fixture
    def harness(self) -> Harness:
        return AsyncHarness(TwoStepsAsync)


# --- multiple processes ---------------------------------------------------------------------------------------------


class GoodFileBacked(Good):
    """A correct receiver that stores its state in a file, protected by a file lock."""

    def __init__(self, path: Path) -> None:
        super().__init__(Disk())
        self._path = path

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        with self.file_lock():
            self.load()
            yield

    @contextlib.contextmanager
    def file_lock(self) -> Iterator[None]:
        with self._path.with_suffix(".lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def load(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            stored = json.loads(self._path.read_text())
            self.disk.marks = stored["marks"]
            self.disk.data = {name: bytes.fromhex(data) for name, data in stored["data"].items()}

    def flush(self, request: Request) -> None:
        self.save()

    def save(self) -> None:
        data = {name: data.hex() for name, data in self.disk.data.items()}
        self._replace(self._path, json.dumps({"marks": self.disk.marks, "data": data}))

    def _replace(self, path: Path, text: str) -> None:
        """Replace the file atomically, so that a killed process leaves the old content."""
        temporary = path.with_suffix(f".{threading.get_native_id()}")
        temporary.write_text(text)
        temporary.rename(path)


class ExcludesThreadsOnly(GoodFileBacked):
    """Uses a process-local lock and reads the file only once.

    An instance that was opened before other processes wrote always ends up stale, even if they never ran concurrently.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.load()

    def locked(self) -> AbstractContextManager[object]:
        return self.disk.lock


class LeaksLock(GoodFileBacked):
    """Uses a lock that is not released when its owner dies.

    The owner keeps the lock until another client requests it, so killing all clients always leaves it locked.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._name = uuid.uuid4().hex

    @contextlib.contextmanager
    def file_lock(self) -> Iterator[None]:
        queue_file = self._path.with_suffix(".in-line")  # queue of clients, with the lock's owner first
        with super().file_lock():
            names = queue_file.read_text().split() if queue_file.exists() else []
            if self._name not in names:
                names.append(self._name)
                self._replace(queue_file, " ".join(names))
            if names[0] != self._name:
                raise StoreBusy("", "it is locked")
            try:
                yield
            finally:
                if len(names) > 1:
                    self._replace(queue_file, " ".join(names[1:]))


class FileHarness(Harness):
    def __init__(self, receiver: type[GoodFileBacked], folder: Path) -> None:
        self._receiver, self._path = receiver, folder / "store"

    def open(self) -> Receiver:
        return self.opener()()

    def opener(self) -> Callable[[], Receiver]:
        return partial(self._receiver, self._path)

    def data(self, resource: str) -> bytes | None:
        receiver = self._receiver(self._path)
        with receiver.locked():
            return receiver.disk.data.get(resource)

    def plant(self, resource: str, data: bytes) -> None:
        receiver = self._receiver(self._path)
        with receiver.locked():
            receiver.disk.data[resource] = data
            receiver.save()


class _FileConformance(ReceiverConformance):
    required = ("opener",)
    receiver: ClassVar[type[GoodFileBacked]]
    seconds = 0.5
    kills = 2

    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return FileHarness(self.receiver, tmp_path)


class TestGoodFileBacked(_FileConformance):
    receiver = GoodFileBacked


class TestExcludesThreadsOnly(_FileConformance):
    receiver = ExcludesThreadsOnly


class TestLeaksLock(_FileConformance):
    receiver = LeaksLock
