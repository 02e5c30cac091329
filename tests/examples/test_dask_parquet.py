"""Tests for examples/dask_parquet.py."""

import signal
import subprocess
import sys
from contextlib import closing

import pytest

from zkfence_receivers import S3Receiver

from ..tools.pages import ROOT
from ..tools.waiting import eventually


@pytest.fixture
def cluster(zkfence_s3, zookeeper, monkeypatch):
    from dask.distributed import Client

    aws = {"ENDPOINT_URL": zkfence_s3.url, "DEFAULT_REGION": "us-east-1", "EC2_METADATA_DISABLED": "true"}
    for name, value in (aws | {"ACCESS_KEY_ID": "dummy", "SECRET_ACCESS_KEY": "dummy"}).items():
        monkeypatch.setenv(f"AWS_{name}", value)
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")  # see LocalS3
    monkeypatch.setenv("ZKFENCE_ZK", zookeeper)
    with Client(host="127.0.0.1", dashboard_address="127.0.0.1:0", n_workers=2, threads_per_worker=3) as client:
        yield client


def test_output_of_paused_driver_is_not_published(cluster, zkfence_s3, zkfence_namespace):
    from dask.distributed import Event
    from pyarrow import fs, parquet

    def parquet_files():
        listed = s3.list_objects_v2(Bucket=zkfence_s3.bucket, Prefix=f"{prefix}/")["Contents"]
        return [each["Key"] for each in listed if each["Key"].endswith(".parquet")]

    prefix = zkfence_namespace.strip("/")
    arguments = [f"s3://{zkfence_s3.bucket}/{prefix}", cluster.scheduler.address]
    command = [sys.executable, "-m", "tests.examples.tools.slow_dask_driver", *arguments]
    with closing(zkfence_s3.client()) as s3, subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as driver:
        try:
            assert Event("started").wait(120)
            driver.send_signal(signal.SIGSTOP)
            subprocess.run([sys.executable, ROOT / "examples" / "dask_parquet.py", *arguments], check=True)
            Event("continue").set()
            eventually(lambda: len(parquet_files()) == 7 + 2, "the paused driver's workers have written")
            driver.send_signal(signal.SIGCONT)
            assert driver.communicate()[0] == b"rejected\n"
        finally:
            driver.kill()

        snapshot = S3Receiver(s3, zkfence_s3.bucket, prefix=prefix).snapshot("sales")
        arrow = fs.S3FileSystem(endpoint_override=zkfence_s3.url, region="us-east-1")
        table = parquet.read_table(snapshot.path.removeprefix("s3://"), filesystem=arrow)
        assert (len(table), set(table["amount"].to_pylist())) == (7000, {2.5})
        assert set(table["day"].to_pylist()) == set(range(1, 8))
        assert len(parquet_files()) == 7
