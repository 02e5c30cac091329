"""Streams, datasets and lock-free readers. Usage: warehouse.py STORE-URL, with ZKFENCE_ZK set."""

import gzip
import os
import sys
import zipfile
from datetime import timedelta
from pathlib import Path

import zkfence
from zkfence_receivers import Dataset, Snapshot, StaleToken, StoreFailed, open_receiver

SALES = "eu/sales 100%"

with zkfence.connect() as zk, open_receiver(sys.argv[1]) as store:
    lock = zkfence.FencedLock(zk, "warehouse", raise_if_lost=True)
    with lock.acquire(timeout="1m") as grant:
        report = store.claim("report.gz", grant)
        with report.open("wb") as file, gzip.open(file, "wb") as packed:
            packed.write(b"rows")
        with report.open("rb") as file:
            assert gzip.decompress(file.read()) == b"rows"
        assert store.size("report.gz") == store.snapshot("report.gz").size

        with store.claim("archive.zip", grant).open("wb") as file, zipfile.ZipFile(file, "w") as archive:
            archive.writestr("a.txt", "archived")
        with store.claim("notes", grant).open("w") as file:
            print("Bücher", file=file)

        sales = store.claim_dataset(SALES, grant)
        assert isinstance(sales, Dataset) and store.snapshot(SALES) is None
        with sales.stage() as stage:
            os.mkdir(f"{stage.path}/day=1")
            Path(stage.path, "day=1", "part-0.csv").write_text("first")
            Path(stage.path, "_SUCCESS").touch()
        first = store.snapshot(SALES)
        assert isinstance(first, Snapshot) and first.token == grant.token
        assert first.files == [f"{first.path}/_SUCCESS", f"{first.path}/day=1/part-0.csv"]
        try:
            with sales.stage():
                pass
        except StoreFailed:
            print("empty stage rejected")
        delegate = zkfence.Stamp.from_json(grant.delegate().to_json())
        late = store.claim_dataset(SALES, delegate)

    with lock.acquire(timeout=timedelta(minutes=1)) as grant:
        with store.claim_dataset(SALES, grant).stage() as stage:
            Path(stage.path, "part-0.csv").write_text("second")
        try:
            with late.stage() as stage:
                Path(stage.path, "part-0.csv").write_text("late")
        except StaleToken:
            print("late stage rejected")

    assert store.sweep(SALES) == 0
    with first.open(file="day=1/part-0.csv") as file:
        print(file.read(), Path(store.snapshot(SALES).path, "part-0.csv").read_text())
    with store.snapshot("archive.zip").open("rb") as file, zipfile.ZipFile(file) as archive:
        print(archive.read("a.txt").decode(), Path(store.snapshot("notes").path).read_text("utf-8"), end="")
