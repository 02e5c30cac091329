"""A signal handler can raise any exception at any point of a commit, and must never cost published data.

Python runs handlers when a function starts, and after a built-in returns. These tests raise at each such point of the
package in turn. `-rP` shows how many points they try.
"""

import errno
import gc
import inspect
import itertools
import sys
import tempfile
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

import zkfence_receivers
from tests.tools.waiting import eventually
from zkfence_receivers import Handle, OutcomeUnknown, RetryableError, StoreFailed
from zkfence_receivers.conformance import Grant
from zkfence_receivers.words import Stamps

from .tools.backends import S3, Files, commit, contents


# A handler's exception can look exactly like the store's own report that nothing was changed.
def same_resource():
    return StoreFailed("r", "the handler's own request failed")


def full_disk():
    return OSError(errno.ENOSPC, "the handler's own file is on a full disk")


class Interruption:
    """Raises ``error`` at the given point after `begin`. ``where`` stays empty if the code has fewer points."""

    def __init__(self, backend, error, point):
        self.error, self.remaining, self.where = error, point, ""
        self.path, self.events = zkfence_receivers.__path__[0], ("call", "c_return")
        if isinstance(backend, S3):  # a point costs dozens of requests, and obstore's cases cover the shared code
            self.path, self.events = f"{self.path}/_object_store/_boto3.py", ("call",)

    def begin(self):
        gc.disable()  # Python would discard the error if a point were in the finalizer of an earlier store
        sys.setprofile(self._count)

    def _count(self, frame, event, argument):
        if event == "c_return" and argument.__name__ == "__enter__":
            return  # Python runs no handler between `__enter__` and the block
        code = frame.f_code
        is_resumed = event == "call" and code.co_flags & inspect.CO_GENERATOR
        if event in self.events and code.co_filename.startswith(self.path) and not is_resumed:
            self.remaining -= 1
            if not self.remaining:
                self.where = f"{code.co_filename}:{frame.f_lineno}"
                raise self.error


class Value:
    """A way to change the resource "r". Its content is one value, which every file of a dataset or folder repeats."""

    def __init__(self, backend, store):
        self.backend, self.store, self.grants = backend, store, map(Grant, itertools.count(1))

    def create(self):
        self.change(next(self.grants), b"old", lambda: None)

    def change(self, grant, data, begin):
        handle = self.store.claim("r", grant)
        begin()
        handle.write(data)

    def read(self):
        with self.store.snapshot("r").open("rb") as file:
            return file.read()


class Stream(Value):
    def claim(self, grant):
        return self.store.claim("r", grant)

    def change(self, grant, data, begin):
        with self.claim(grant).open("wb") as file:
            file.write(data)
            begin()


class Put(Stream):
    """Like `zkfence put`, whose requests have no number."""

    def claim(self, grant):
        self.store.claim("r", grant)
        return Handle(self.store, "r", Stamps(replace(grant.stamps("r").take(), op=None)))


class Stamped(Value):
    """Like a gateway or an endpoint, which can write with a token that has not claimed."""

    def change(self, grant, data, begin):
        stamp = grant.stamps("r").take()
        begin()
        self.store.apply_stamped("r", data, stamp)


class Deletion(Value):
    def change(self, grant, data, begin):
        if data != b"new":
            return super().change(grant, data, begin)
        handle = self.store.claim("r", grant)
        begin()
        return handle.delete()

    def read(self):
        return super().read() if self.store.snapshot("r") else b"new"


class Adoption(Value):
    def create(self):
        backend = self.backend
        if isinstance(backend, Files):
            backend.put(backend.root / "r", b"old")
        else:
            backend.put(f"s3://{getattr(backend, 'bucket', '')}/{backend.prefix}/r", b"old")

    def change(self, grant, data, begin):
        begin()
        handle = self.store.adopt("r", grant)
        if data != b"new":
            handle.write(data)

    def read(self):
        return self.store.adopt("r", next(self.grants)).read()


class Dataset(Value):
    keep_path = False

    def change(self, grant, data, begin):
        with self.store.claim_dataset("r", grant).stage(keep_path=self.keep_path) as stage:
            self.paths = [f"{stage.path}/{name}" for name in "ab"]
            for path in self.paths:
                self.backend.put(path, data)
            begin()

    def read(self):
        found = contents(self.store.snapshot("r"))
        assert found == dict.fromkeys("ab", found["a"])
        if self.keep_path and found["a"] != b"old":  # a table format has recorded these paths
            assert [self.backend.get(path) for path in self.paths] == [found["a"]] * 2
        return found["a"]


class KeptPath(Dataset):
    keep_path = True


class Sweep(Dataset):
    def create(self):
        commit(self.backend, self.store.claim_dataset("r", next(self.grants)), {"a": b"older"})
        super().change(next(self.grants), b"old", lambda: None)

    def change(self, grant, data, begin):
        if data != b"new":
            return super().change(grant, data, begin)
        with self.backend.open(retention=0) as sweeper:
            begin()
            return sweeper.sweep("r")


class Batch(Value):
    def change(self, grant, data, begin):
        with self.store.claim_folder("r", grant).batch() as batch:
            for name in "ab":
                batch.write(name, data)
            begin()

    def read(self):
        folder = self.store.claim_folder("r", next(self.grants))
        assert folder.read("a") == folder.read("b")
        return folder.read("a")


@contextmanager
def empty_store(backend):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:  # fsync would take most of the time
        backend.root, backend.prefix = Path(directory), Path(directory).name
        with backend.open() as store:
            yield store


def is_swept(backend, sweeper):
    sweeper.sweep("r")  # repeated, because an upload may still be running in the background
    return backend.versions() == 1


SINGLE = [Value, Stream, Put, Stamped, Deletion, Adoption]
CASES = [
    pytest.param(backend, way, make_error, id=f"{backend}-{way.__name__}-{make_error.__name__}")
    for backend, ways, errors in [
        ("xattr", [*SINGLE, Dataset, KeptPath, Sweep, Batch], [same_resource, full_disk]),
        ("sidecar", SINGLE, [full_disk]),
        ("obstore", [*SINGLE, Dataset, Sweep], [same_resource, TimeoutError]),
        ("s3", [*SINGLE, Dataset, Sweep], [same_resource]),
    ]
    for way in ways
    for make_error in errors
]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:old versions of deleted data remain")
# If the exception arrives just as open() or socket() returns, only the finalizer can close the result.
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
@pytest.mark.parametrize(("backend", "way", "make_error"), CASES, indirect=["backend"])
def test_interrupted_commit_leaves_the_old_or_the_new_version(backend, way, make_error):
    for point in itertools.count(1):
        with empty_store(backend) as store:
            resource, interruption, raised = way(backend, store), Interruption(backend, make_error(), point), None
            resource.create()
            grant = next(resource.grants)
            try:
                resource.change(grant, b"new", interruption.begin)
            except (type(interruption.error), StoreFailed, OutcomeUnknown) as error:
                raised = error.with_traceback(None)  # ends suspended generators, as leaving an except clause does
            finally:
                sys.setprofile(None)
                gc.enable()
            print(f"point {point}: {interruption.where}")
            is_retryable = isinstance(raised, RetryableError) and raised is not interruption.error
            if way in (Adoption, Sweep):
                assert resource.read() == b"old"
            else:
                is_applied = store.mark("r").written == grant.stamps("r").token  # a resend would trust this
                assert resource.read() == (b"new" if is_applied else b"old")
                assert not is_retryable if is_applied else raised

            resource.change(next(resource.grants), b"next", lambda: None)
            if way not in (Adoption, Batch):  # their plain files are not versions
                with backend.open(retention=0) as sweeper:
                    eventually(partial(is_swept, backend, sweeper), "the leftovers are swept")
            assert resource.read() == b"next"
        if not interruption.where:
            break
    gc.collect()  # while those warnings are still ignored
    assert point > 10
