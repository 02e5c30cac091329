"""A Dask cluster writes partitioned Parquet to S3. Only the driver uses zkfence and ZooKeeper.

ZKFENCE_ZK=zk1:2181 python dask_parquet.py s3://my-bucket/warehouse [SCHEDULER_ADDRESS]
"""

import os
import sys

import dask.dataframe as dd
import pandas as pd
from dask.distributed import Client
from pyarrow.fs import S3FileSystem

import zkfence
from zkfence_receivers import S3Receiver, open_receiver


def load_sales(day: int) -> pd.DataFrame:
    return pd.DataFrame({"day": day, "item": range(1000), "amount": 2.5})


def publish(zk: zkfence.Client, store: S3Receiver, frame: dd.DataFrame) -> None:
    s3 = S3FileSystem(endpoint_override=os.getenv("AWS_ENDPOINT_URL"), region=os.getenv("AWS_DEFAULT_REGION"))
    with zkfence.FencedLock(zk, "sales") as grant, store.claim_dataset("sales", grant).stage() as stage:
        # Returns when all tasks have finished. With s3fs installed, pass stage.path and no filesystem.
        frame.to_parquet(stage.path.removeprefix("s3://"), filesystem=s3, partition_on=["day"], write_index=False)


if __name__ == "__main__":
    with (
        Client(sys.argv[2]) if sys.argv[2:] else Client(host="127.0.0.1", dashboard_address="127.0.0.1:0"),
        zkfence.connect() as zk,
        open_receiver(sys.argv[1], S3Receiver) as store,
    ):
        publish(zk, store, dd.from_map(load_sales, range(1, 8)))
