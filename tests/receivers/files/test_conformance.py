"""Conformance tests for FileReceiver: with extended attributes, with sidecar files, and with folder resources."""

import contextlib
import functools
import json
import resource as limits
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import ClassVar

import pytest

from tests.receivers.tools.variant import Variant
from zkfence_receivers import Action, FileReceiver, Mark, Receiver, Reply, Request
from zkfence_receivers._files._folder_files import encode_changes
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance

UNSUPPORTED_HOOKS = {
    "restart": "there is no server: the tests of processes kill clients instead",
    "change": "several operations in one step are for folders, which are tested below",
    "plant_older_mark": "there has been no earlier format",
}


class FileHarness(Harness):
    lacks: ClassVar = UNSUPPORTED_HOOKS

    def __init__(self, root: Path, *, xattrs: bool) -> None:
        self._root, self._xattrs = root, xattrs

    def open(self) -> FileReceiver:
        return self.opener()()

    def opener(self) -> Callable[[], FileReceiver]:
        return functools.partial(FileReceiver, self._root, _xattrs=self._xattrs)

    def _mark(self, resource: str) -> Path:
        return self._root / ".zkfence" / f"{resource}.mark"

    def data(self, resource: str) -> bytes | None:
        path = self._root / resource
        return path.read_bytes() if path.exists() else None

    def plant(self, resource: str, data: bytes) -> None:
        (self._root / resource).write_bytes(data)

    def forget(self, resource: str) -> None:
        self._mark(resource).unlink()
        (self._root / resource).unlink(missing_ok=True)

    def set_mark_version(self, resource: str, version: int) -> None:
        line, mark = self._mark(resource).read_text().splitlines()
        self._mark(resource).write_text(f"{line}\n{json.dumps({**json.loads(mark), 'v': version})}\n")

    def resets(self, resource: str) -> list[str]:
        log = self._root / ".zkfence" / "+resets"
        lines = log.read_text().splitlines() if log.exists() else []
        return [line for line in lines if json.loads(line)["resource"] == resource]

    def corrupt_mark(self, resource: str) -> None:
        self._mark(resource).write_bytes(self._mark(resource).read_bytes()[:-20])

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        before = limits.getrlimit(limits.RLIMIT_FSIZE)
        limits.setrlimit(limits.RLIMIT_FSIZE, (100_000, before[1]))  # makes a large write fail midway
        try:
            yield
        finally:
            limits.setrlimit(limits.RLIMIT_FSIZE, before)


class OneFileFolders(Receiver):
    """Adapter that stores each resource's data as the only file of a folder resource."""

    def __init__(self, store: FileReceiver) -> None:
        self._store = store
        self.close = store.close  # type: ignore[method-assign]
        self.mark = store.mark  # type: ignore[method-assign]
        self.put_reset = store.put_reset  # type: ignore[method-assign]

    def mark(self, resource: str) -> Mark | None:
        raise NotImplementedError

    def perform(self, request: Request) -> Reply:
        action, payload = request.action, request.payload
        if action is Action.READ:
            payload = b"data"
        elif action in (Action.WRITE, Action.DELETE):
            content = payload if action is Action.WRITE else None
            action, payload = Action.CHANGE, encode_changes({"data": content})
        return self._store._folders.perform(
            Request(request.resource, action, request.stamp, payload, claimed=request.claimed)
        )


class FolderHarness(FileHarness):
    lacks: ClassVar = {
        **UNSUPPORTED_HOOKS,
        "change": "every change is one",
        "opener": "the adapter is this module's; file_writers and folder_steps kill processes",
    }

    def open(self) -> Receiver:  # type: ignore[override]
        return OneFileFolders(super().open())

    def data(self, resource: str) -> bytes | None:
        path = self._root / resource / "data"
        return path.read_bytes() if path.exists() else None

    def plant(self, resource: str, data: bytes) -> None:
        (self._root / resource).mkdir()
        (self._root / resource / "data").write_bytes(data)

    def forget(self, resource: str) -> None:
        self._mark(resource).unlink()
        shutil.rmtree(self._root / resource)


class TestFiles(ReceiverConformance):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return FileHarness(tmp_path / "store", xattrs=True)


@pytest.mark.slow
class TestFilesWithSidecars(Variant):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return FileHarness(tmp_path / "store", xattrs=False)


@pytest.mark.slow
class TestFolders(Variant):
    stops = 24
    required = HOOKS.keys() - FolderHarness.lacks.keys()
    # These tests compare entire marks, which differ here because a folder's mark holds the digest of a batch. TestFiles
    # covers the same rule.
    test_the_shared_table = None  # type: ignore[assignment]
    test_random_requests_of_several_holders_are_judged_by_the_rule = None  # type: ignore[assignment]

    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return FolderHarness(tmp_path / "store", xattrs=True)
