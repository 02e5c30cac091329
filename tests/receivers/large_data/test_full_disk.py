"""Writers free the space of expired versions, even if none of their requests can succeed."""

import asyncio
import errno
import os
import subprocess
import time
from pathlib import Path

import pytest

from zkfence_receivers import OutcomeUnknown, Stamp, StoreFailed, aio
from zkfence_receivers._versions._sweep import MANY_VERSIONS
from zkfence_receivers.conformance import Grant

from .tools.backends import Files, commit, contents

DATA = bytes(2**16)
RETENTION = 3600


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setenv("TMP", str(tmp_path))  # writers accept a tmpfs only in a temporary directory
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", tmp_path], capture_output=True).returncode:
        pytest.skip("mounting a file system needs root")
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


@pytest.fixture
def advance(monkeypatch):
    """A function that sets the wall clock ahead by a number of seconds."""
    now = time.time
    return lambda seconds: monkeypatch.setattr(time, "time", lambda: now() + seconds)


def fail_with(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


def publish(backend, store, form, token):
    """Write a version and retain it. Each call claims, which needs space only if the token is new."""
    if form == "dataset":
        commit(backend, store.claim_dataset("r", Stamp(token)), {"a": DATA})
    elif form == "stream":
        with store.claim("r", Stamp(token)).open("wb") as file:
            file.write(DATA)
    elif form == "stamped":
        store.apply_stamped("r", DATA, Stamp(token))
    elif form == "asyncio":
        asyncio.run(aio.ThreadedReceiver(store).apply_stamped("r", DATA, Stamp(token)))
    else:
        store.claim("r", Stamp(token)).write(DATA)
    return store.snapshot("r")


@pytest.mark.slow
@pytest.mark.parametrize("xattrs", [True, False])
@pytest.mark.parametrize("form", ["write", "stamped", "asyncio", "stream", "dataset"])
@pytest.mark.parametrize(
    ("token", "free"),
    [(1, 0), (2, 0), (2, len(DATA) // 2)],  # in the last case, a stamped write leaves a state that needs recovery
    ids=["same holder", "no space for the mark", "space only for the mark"],
)
def test_writer_recovers_from_full_disk_once_versions_expire(disk, advance, xattrs, form, token, free):
    backend, filler = Files(disk, xattrs=xattrs), disk / ".filler"
    with backend.open() as store:
        snapshots = [publish(backend, store, form, 1) for _ in range(4)]
        with pytest.raises(OSError, match="No space left"):
            filler.write_bytes(bytes(2**20))
        os.truncate(filler, filler.stat().st_size - free)
        for seconds, retained in ((0, snapshots), (RETENTION + 1, snapshots[-1:])):
            advance(seconds)
            with pytest.raises((StoreFailed, OSError), match="No space left"):
                publish(backend, store, form, token)
            assert [each for each in snapshots if Path(each.path).exists()] == retained
        assert list(contents(publish(backend, store, form, token)).values()) == [DATA]


@pytest.mark.parametrize(("number", "remaining"), [(errno.EDQUOT, 1), (errno.EIO, MANY_VERSIONS)])
def test_only_lack_of_space_overrides_postponed_sweep(tmp_path, monkeypatch, advance, number, remaining):
    backend = Files(tmp_path)
    with backend.open() as store:
        for _ in range(MANY_VERSIONS):
            publish(backend, store, "write", 1)
        advance(RETENTION - 300)
        assert store.sweep("r") == 0
        advance(RETENTION + 1)
        monkeypatch.setattr(os, "fsync", fail_with(number))
        with pytest.raises(StoreFailed, match=os.strerror(number)):
            publish(backend, store, "write", 1)
        assert backend.versions() == remaining


@pytest.mark.parametrize("form", ["write", "dataset"])
def test_new_receiver_sweeps_after_failed_write_but_not_after_failed_claim(tmp_path, monkeypatch, advance, form):
    """A reader or `zkfence run` claims with the default retention, which may be shorter than the writers'."""
    backend = Files(tmp_path)
    with backend.open() as writer, backend.open() as other:
        old, _ = (Path(publish(backend, writer, form, 1).path) for _ in range(2))
        writer.sweep("r")
        advance(RETENTION + 1)
        monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
        with pytest.raises(StoreFailed):
            (other.claim if form == "write" else other.claim_dataset)("r", Stamp(2))
        assert old.exists()
        if form == "write":
            with pytest.raises(StoreFailed):
                other.apply_stamped("r", DATA, Stamp(2))
            assert not old.exists()


def test_writer_of_another_resource_does_not_sweep_after_failed_claim(tmp_path, monkeypatch, advance):
    backend = Files(tmp_path)
    with backend.open() as writer, backend.open() as other:
        old, _ = (Path(publish(backend, writer, "write", 1).path) for _ in range(2))
        writer.sweep("r")
        commit(backend, other.claim_dataset("another", Stamp(1)), {"a": DATA})
        advance(RETENTION + 1)
        monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
        with pytest.raises(StoreFailed):
            other.claim("r", Stamp(2))
        assert old.exists()


@pytest.mark.parametrize("causes", [[0], [1, 0], [1, 2, 1]], ids=["own cause", "cycle of two", "later cycle"])
def test_error_with_cyclic_causes_propagates_from_stream(tmp_path, causes):
    errors = [StoreFailed("input", "the version was removed") for _ in causes]
    for error, cause in zip(errors, causes, strict=True):
        error.__cause__ = errors[cause]
    with Files(tmp_path).open() as store:
        handle = store.claim("r", Grant(1))
        with pytest.raises(StoreFailed) as raised, handle.open("wb"):
            raise errors[0]
        assert raised.value is errors[0]
        assert handle.read() is None


def test_failed_sweep_neither_hides_error_nor_removes_linked_dataset(tmp_path, monkeypatch, advance, caplog):
    backend = Files(tmp_path)
    with backend.open() as store:
        dataset = store.claim_dataset("r", Grant(1))
        commit(backend, dataset, {"a": b"old"})
        advance(RETENTION + 1)
        monkeypatch.setattr(os, "utime", fail_with(errno.ENOSPC))  # after the commit, before the link is switched
        with pytest.raises(OutcomeUnknown):
            commit(backend, dataset, {"a": b"new"})
    assert (backend.root / "r" / "a").read_bytes() == b"old"
    assert "could not remove old versions" in caplog.text
