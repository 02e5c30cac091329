"""Run the Dask example with tasks that block until the test releases them: ``python -m … STORE SCHEDULER``."""

import sys

import dask.dataframe as dd
from dask.distributed import Client, Event

import zkfence
from examples.dask_parquet import load_sales, publish
from zkfence_receivers import StaleToken, open_receiver


def slowly(day):
    Event("started").set()
    Event("continue").wait()
    return load_sales(day).assign(amount=-1.0)


if __name__ == "__main__":
    with Client(sys.argv[2]), zkfence.connect(session_timeout=10) as zk, open_receiver(sys.argv[1]) as store:
        try:
            publish(zk, store, dd.from_map(slowly, [1, 9], meta=load_sales(0)[:0]))
        except zkfence.LockLost, StaleToken:
            print("rejected")
