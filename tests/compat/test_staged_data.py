"""Tests that run old and current workers on the same store with streams and datasets."""

import subprocess
import sys
from contextlib import closing

import pytest

from zkfence_receivers import StaleToken, Stamp

from ..receivers.large_data.tools.backends import S3, Files, commit, contents
from .tools.baselines import LAST_RELEASE, environment_for

MULTIPART = 17 * 2**20  # large enough for a multipart upload in every release
PROLOGUE = """
import os, sys, boto3, zkfence_receivers as old
assert old.__file__.startswith(os.getcwd())
root, url, bucket, prefix = sys.argv[1:]
s3 = boto3.Session("dummy", "dummy", region_name="us-east-1").client("s3", endpoint_url=url)
"""
WITHOUT_DATASETS = """
stores = old.FileReceiver(root), old.S3Receiver(s3, bucket, prefix=prefix, durability="asserted")
for store in stores:
    assert store.claim("stream", old.Stamp(old.Token(6))).read() == b"streamed"
stores[1].sweep("stream")
for misuse in (stores[1].sweep, *(lambda name, s=s: s.adopt(name, old.Stamp(old.Token(7))) for s in stores)):
    try:
        misuse("dataset")
    except old.MarkCorrupt:
        continue
    sys.exit("a dataset was taken for a single resource")
"""
NAME = "eu/sales 100%"
WITH_DATASETS = f"""
import contextlib, pathlib
stream, dataset = "stream {NAME}", "dataset {NAME}"
objects = old.S3Receiver(s3, bucket, prefix=prefix, durability="asserted", retention=0)

def stage(stack, store, token, data):
    stack.enter_context(store.claim(stream, old.Stamp(token)).open("wb")).write(data)
    path = stack.enter_context(store.claim_dataset(dataset, old.Stamp(token)).stage()).path + "/a"
    if path.startswith("s3:"):
        s3.put_object(Bucket=bucket, Key=path.split("/", 3)[3], Body=data)
    else:
        pathlib.Path(path).write_bytes(data)

for store in (old.FileReceiver(root, retention=0), objects):
    input()
    for name, file in ((stream, ""), (dataset, "a")):
        store.sweep(name)
        with store.snapshot(name).open("rb", file=file) as current:
            assert current.read() == b"first"
    with contextlib.ExitStack() as stack:
        stage(stack, store, 7, b"by the old worker")
        input("staged\\n")
    try:
        with contextlib.ExitStack() as stack:
            stage(stack, store, 8, b"late")
            input("committed\\n")
    except old.StaleToken:
        print("rejected", flush=True)
"""


@pytest.mark.parametrize("release", ["0.1.0", "071ce48"])
def test_old_version_reads_streams_and_does_not_sweep_live_data(release, old_sources, tmp_path_factory, zkfence_s3):
    sources = old_sources(release)
    with closing(zkfence_s3.client()) as client:
        files, s3 = Files(tmp_path_factory.mktemp("store")), S3(client, zkfence_s3.bucket)
        for place in (files, s3):
            with place.open().claim("stream", Stamp(5)).open("wb") as file:
                file.write(b"streamed")
            commit(place, place.open().claim_dataset("dataset", Stamp(5)), {"a": b"current"})
        store = s3.open()
        with store.claim("stream", Stamp(6)).open("wb") as file, store.claim_dataset("dataset", Stamp(6)).stage() as to:
            file.write(bytes(MULTIPART))
            s3.put(f"{to.path}/a", b"next")
            command = [
                sys.executable,
                "-c",
                PROLOGUE + WITHOUT_DATASETS,
                files.root,
                zkfence_s3.url,
                s3.bucket,
                s3.prefix,
            ]
            subprocess.run(command, cwd=sources, env=environment_for(sources), check=True)
            for place in (files, s3):
                assert contents(place.open().snapshot("stream")) == {"": b"streamed"}
                assert contents(place.open().snapshot("dataset")) == {"a": b"current"}
        assert len(contents(store.snapshot("stream"))[""]) == MULTIPART
        assert contents(store.snapshot("dataset")) == {"a": b"next"}


@pytest.mark.parametrize("release", ["0.2.0", LAST_RELEASE])
def test_old_and_current_versions_share_streams_and_datasets(release, old_sources, tmp_path_factory, zkfence_s3):
    sources = old_sources(release)
    with closing(zkfence_s3.client()) as client:
        files, s3 = Files(tmp_path_factory.mktemp("store")), S3(client, zkfence_s3.bucket)
        command = [sys.executable, "-c", PROLOGUE + WITH_DATASETS, files.root, zkfence_s3.url, s3.bucket, s3.prefix]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, cwd=sources, env=environment_for(sources), **pipes) as old:
            for place in (files, s3):
                with place.open(retention=0) as store:
                    take_turns(old, place, store)
        assert old.returncode == 0


def take_turns(old, place, store):
    stream, dataset = f"stream {NAME}", f"dataset {NAME}"

    def old_worker_has(done):
        print(file=old.stdin, flush=True)
        assert old.stdout.readline() == f"{done}\n"

    def write(token, data):
        with store.claim(stream, Stamp(token)).open("wb") as file:
            file.write(data)
        commit(place, store.claim_dataset(dataset, Stamp(token)), {"a": data})

    def sweep_and_read():
        for name in (stream, dataset):
            store.sweep(name)
        return {*contents(store.snapshot(stream)).values(), *contents(store.snapshot(dataset)).values()}

    write(5, b"first")
    with pytest.raises(StaleToken), store.claim_dataset(dataset, Stamp(6)).stage() as stage:  # noqa: PT012
        place.put(f"{stage.path}/a", b"late")
        old_worker_has("staged")
    assert sweep_and_read() == {b"first"}
    old_worker_has("committed")
    assert sweep_and_read() == {b"by the old worker"}
    write(9, b"last")
    old_worker_has("rejected")
    assert sweep_and_read() == {b"last"}
