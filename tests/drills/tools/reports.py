"""The workload of the drills for stores that hold values: a job that rewrites one resource of every supported kind."""

import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

import zkfence
from tests.tools.waiting import eventually
from zkfence_receivers import OutOfOrder, StaleToken, Stamp, open_receiver
from zkfence_receivers._object_store._pointer import HISTORY

VALUE: Final = "report-7"  # also the lock's name, as in the documented commands
_STREAM: Final = "team/report.csv"
_PARTS: Final = ("a", "b", "c")


class Reports:
    """Each job writes its number to every resource. All numbers have one size, which misleads tools that sync."""

    def __init__(self, zk: zkfence.Client) -> None:
        self._zk = zk
        self._numbers = itertools.count(1)
        self._saved: dict[int, tuple[Stamp, Stamp]] = {}
        self.acknowledged = 0

    def write(self, url: str, jobs: int = 1) -> None:
        with open_receiver(url) as store:
            for _ in range(jobs):
                self._job(store)

    def fill_history(self, url: str) -> None:
        """Change the value until its pointer in an object store has reached the size that it then keeps."""
        with open_receiver(url) as store, zkfence.FencedLock(self._zk, VALUE) as grant:
            value = store.claim(VALUE, grant)
            for _ in range(HISTORY):
                value.write(b"%08d" % self.acknowledged)

    @contextmanager
    def busy(self, url: str) -> Iterator[None]:
        """Run jobs without a pause until the block ends."""
        done = threading.Event()

        def work() -> None:
            with open_receiver(url) as store:
                while not done.is_set():
                    self._job(store)

        with ThreadPoolExecutor(1) as pool:
            self._worker = pool.submit(work)
            try:
                self.wait_for_job()
                yield
                self.wait_for_job()
            finally:
                done.set()
            self._worker.result()

    def wait_for_job(self) -> None:
        before = self.acknowledged
        eventually(lambda: self.acknowledged > before or self._worker.done(), "another job finishes")

    def audit(self, url: str, newest: int) -> None:
        """Assert that the store has all of job ``newest`` or later ones, rejects stale stamps, and accepts workers."""
        with open_receiver(url) as store:
            for number in range(1, newest + 1):
                superseded, delegate = self._saved[number]
                with pytest.raises((StaleToken, OutOfOrder)):
                    store.apply_stamped(VALUE, b"stale", superseded)
                for claim, resource in _claims(store) if number < newest else ():
                    with pytest.raises(StaleToken):
                        claim(resource, delegate)
            assert min(self._read(store)) >= newest
            self._job(store)
            assert self._read(store) == {self.acknowledged}

    def _job(self, store: Any) -> None:
        number = next(self._numbers)
        data = b"%08d" % number
        with zkfence.FencedLock(self._zk, VALUE) as grant:
            value = store.claim(VALUE, grant)
            self._saved[number] = grant.stamp(VALUE), grant.delegate()
            value.write(data)
            with store.claim(_STREAM, grant).open("wb") as file:
                file.write(data)
            if hasattr(store, "claim_dataset"):
                with store.claim_dataset("sales", grant).stage() as stage:
                    for name in _PARTS:
                        _put(store, f"{stage.path}/{name}", data)
            if hasattr(store, "claim_folder"):
                with store.claim_folder("job", grant).batch() as files:
                    for name in _PARTS:
                        files.write(name, data)
        self.acknowledged = number

    def _read(self, store: Any) -> set[int]:
        """Return the jobs that wrote the resources. Each resource must be from a single job."""
        with zkfence.FencedLock(self._zk, VALUE) as grant:
            resources = [{store.claim(name, grant).read()} for name in (VALUE, _STREAM)]
            if hasattr(store, "claim_dataset"):
                sales = store.snapshot("sales")
                resources.append({_read_file(sales, name) for name in _PARTS})
            if hasattr(store, "claim_folder"):
                resources.append(set(map(store.claim_folder("job", grant).read, _PARTS)))
        assert all(len(each) == 1 for each in resources), resources
        return {int(data) for (data,) in resources}


def _claims(store: Any) -> list[tuple[Any, str]]:
    methods = (("claim", VALUE), ("claim", _STREAM), ("claim_dataset", "sales"), ("claim_folder", "job"))
    return [(getattr(store, method), resource) for method, resource in methods if hasattr(store, method)]


def _put(store: Any, path: str, data: bytes) -> None:
    if path.startswith("s3://"):
        bucket, _, key = path.removeprefix("s3://").partition("/")
        store._client.put_object(Bucket=bucket, Key=key, Body=data)
    else:
        Path(path).write_bytes(data)


def _read_file(snapshot: Any, name: str) -> bytes:
    with snapshot.open("rb", file=name) as file:
        return file.read()
