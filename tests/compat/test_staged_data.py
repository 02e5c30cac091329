"""Earlier releases on a store that has streams and datasets."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from zkfence_receivers import Stamp

from ..receivers.large_data.tools.places import S3, Files, commit, contents
from .test_signatures import RELEASES, sources_of

OLD = """
import os, sys, boto3, zkfence_receivers as old
assert old.__file__.startswith(os.getcwd())
root, url, bucket, prefix = sys.argv[1:]
s3 = boto3.Session("dummy", "dummy", region_name="us-east-1").client("s3", endpoint_url=url)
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


@pytest.mark.parametrize("release", RELEASES)
def test_an_earlier_release_reads_streams_and_sweeps_nothing_that_is_needed(release, tmp_path_factory, zkfence_s3):
    sources = sources_of(release, tmp_path_factory.mktemp("old"))
    with closing(zkfence_s3.client()) as client:
        files, s3 = Files(tmp_path_factory.mktemp("store")), S3(client, zkfence_s3.bucket)
        for place in (files, s3):
            with place.open().claim("stream", Stamp(5)).open("wb") as file:
                file.write(b"streamed")
            commit(place, place.open().claim_dataset("dataset", Stamp(5)), {"a": b"current"})
        store = s3.open()
        with store.claim("stream", Stamp(6)).open("wb") as file, store.claim_dataset("dataset", Stamp(6)).stage() as to:
            file.write(bytes(9 * 2**20))
            s3.put(f"{to.path}/a", b"next")
            environment = os.environ | {"PYTHONPATH": str(sources / "receivers")}
            command = [sys.executable, "-c", OLD, files.root, zkfence_s3.url, s3.bucket, s3.prefix]
            subprocess.run(command, cwd=sources, env=environment, check=True)
            for place in (files, s3):
                assert contents(place.open().snapshot("stream")) == {"": b"streamed"}
                assert contents(place.open().snapshot("dataset")) == {"a": b"current"}
        assert len(contents(store.snapshot("stream"))[""]) == 9 * 2**20
        assert contents(store.snapshot("dataset")) == {"a": b"next"}
