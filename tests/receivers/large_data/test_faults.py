"""Streams and datasets with killed writers and file system errors."""

import errno
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from zkfence_receivers import OutcomeUnknown, StoreFailed
from zkfence_receivers.conformance import Grant

from ...tools.pages import ROOT
from .tools.killed_writer import NAMES
from .tools.places import S3, Files, commit, contents


@pytest.mark.timeout(900)
@pytest.mark.parametrize("place", ["xattr", "sidecar", "s3"], indirect=True)
@pytest.mark.parametrize("kills", [3, pytest.param(100, marks=pytest.mark.long)])
def test_reader_sees_consistent_version_while_writers_are_killed(place, store, kills):
    def check():
        if stream := store.snapshot("stream"):
            data = contents(stream)[""]
            assert data.count(data[:16]) * 16 == len(data) - 3
            assert (int(data[:7]), data[-3:]) == (stream.token, b"end")
            dataset = store.snapshot("dataset")
            files = contents(dataset)
            assert files == dict.fromkeys(NAMES, files[NAMES[0]])
            assert int(files[NAMES[0]][:7]) == dataset.token >= stream.token
        return stream

    if isinstance(place, S3):
        arguments = ["s3", place.client.meta.endpoint_url, place.bucket, place.prefix]
    else:
        arguments = [store.keeping, place.root]
    command = [sys.executable, "-m", "tests.receivers.large_data.tools.killed_writer", *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, text=True) as killer:
        with killer.stdin:
            killer.stdin.writelines(f"{token + 1}\n" for token in range(kills))
        while killer.poll() is None:
            check()
    assert killer.returncode == 0

    sweeper = place.open(retention=0)
    for claim, name in (store.claim, "stream"), (store.claim_dataset, "dataset"):
        claim(name, Grant(kills + 1))
        sweeper.sweep(name)
    assert (check().token, place.versions()) == (kills, 2)


def publish(place, store, form, token, data):
    if form.startswith("dataset"):
        commit(place, store.claim_dataset("r", Grant(token)), {"a": data}, keep_path=form == "dataset-keep-path")
    elif form == "seeking":
        with store.claim("r", Grant(token)).open("w+b") as file:
            file.write(bytes(len(data)))
            file.flush()
            file.seek(0)
            file.write(data)
    else:
        with store.claim("r", Grant(token)).open("wb") as file:
            file.write(data)


@pytest.mark.parametrize(
    ("place", "form"),
    [
        *itertools.product(["xattr", "sidecar"], ["stream", "dataset"]),
        ("sidecar", "seeking"),  # Sidecar recovery compares a hash of the content.
        ("xattr", "dataset-keep-path"),
    ],
    indirect=["place"],
)
def test_outcome_is_accurate_for_failure_at_any_syscall(place, form, monkeypatch):
    def failing(call):
        def wrapper(*arguments, **options):
            if next(calls) >= step:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return call(*arguments, **options)

        return wrapper

    store = place.open(retention=0)
    for step in itertools.count(1):
        publish(place, store, form, 2 * step, b"old")
        store.sweep("r")
        assert place.versions() == 1
        calls, possible = itertools.count(), [b"new"]
        with monkeypatch.context() as patch:
            for name in ("fsync", "rename", "symlink", "link", "setxattr", "utime", "chmod"):
                patch.setattr(os, name, failing(getattr(os, name)))
            try:
                publish(place, store, form, 2 * step + 1, b"new")
            except OutcomeUnknown:
                possible = [b"old", b"new"]
            except StoreFailed:
                possible = [b"old"]
        direct = place.root / "r" / ("a" if form.startswith("dataset") else "")
        assert direct.read_bytes() in possible
        assert list(contents(store.snapshot("r")).values()) == [direct.read_bytes()]
        assert direct.read_bytes() in possible
        assert store.snapshot("r").token == 2 * step + (direct.read_bytes() == b"new")
        if possible == [b"new"]:
            break
    assert step > 6


@pytest.mark.parametrize("keep_path", [False, True])
def test_dataset_is_synced_before_its_mark(tmp_path, monkeypatch, keep_path):
    place, synced = Files(tmp_path), []
    with place.open() as store:
        dataset = store.claim_dataset("r", Grant(5))
        monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
        commit(place, dataset, dict.fromkeys(NAMES, b"data"), keep_path=keep_path)
    ours = tmp_path / ".zkfence"
    needed = {path.stat().st_ino for path in (ours, *ours.glob("r.*/**"), *ours.glob("r.*/**/*"))}
    assert needed <= set(synced[: synced.index((ours / "r.mark").stat().st_ino)])


@pytest.mark.parametrize("form", ["stream", "seeking", "dataset"])
def test_full_disk_preserves_old_version(tmp_path, form):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "none", tmp_path], capture_output=True).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        place = Files(tmp_path)
        with place.open() as store:
            publish(place, store, form, 1, b"old")
            with pytest.raises(OSError if form == "dataset" else StoreFailed, match="No space left"):
                publish(place, store, form, 2, bytes(3 * 2**20))
            assert place.versions() == 1
            with pytest.raises(OSError, match="No space left"):
                Path(tmp_path, ".filler").write_bytes(bytes(3 * 2**20))
            assert list(contents(store.snapshot("r")).values()) == [b"old"]
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
