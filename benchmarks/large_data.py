"""Benchmark streams against plain copies, and time dataset commits: ``python -m benchmarks.large_data``."""

import argparse
import multiprocessing
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

from rich.console import Console
lazy import boto3

from zkfence_receivers import FileReceiver, Stamp, Token
from zkfence_receivers._files._directory import sync_path
from zkfence_receivers._versions._receiver import VersionedReceiver
from zkfence_receivers.testing import LocalS3
lazy from zkfence_receivers import S3Receiver

from ._common._arguments import count, list_of
from ._common._disk import use_disk
from ._common._machine import describe

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

MIB: Final = 2**20
# Seconds to pause before a large copy. A hypervisor may reclaim free memory, which is then several times slower as page
# cache. Without the pause, throughput depends on how recently the previous copy was deleted.
_SETTLE_SECONDS: Final = 10
# SeaweedFS adds no volumes for about 15 seconds after its leader election, so a large upload stalls or fails.
_S3_STARTUP_SECONDS: Final = 16


@dataclass(frozen=True)
class Location:
    """A directory, or an S3 bucket at ``endpoint``.

    boto3 is imported lazily, so that it does not inflate the memory measured for a directory.
    """

    name: str
    endpoint: str = ""

    def client(self) -> S3Client:
        session = boto3.Session("local", "local", region_name="us-east-1")
        client: S3Client = session.client("s3", endpoint_url=self.endpoint)
        return client

    def store(self) -> VersionedReceiver:
        if not self.endpoint:
            return FileReceiver(self.name)
        return S3Receiver(self.client(), self.name, durability="asserted")


@contextmanager
def _empty(kind: str) -> Iterator[Location]:
    os.sync()  # flush the previous measurement's writes first
    if kind == "s3":
        with LocalS3() as server:
            yield Location(server.bucket, server.url)
    else:
        with tempfile.TemporaryDirectory() as directory:
            yield Location(directory)


def _fenced(location: Location, source: Path) -> float:
    store = location.store()
    started = time.perf_counter()
    with source.open("rb") as data, store.claim("data", Stamp(Token(1))).open("wb") as target:
        shutil.copyfileobj(data, target, MIB)
    seconds = time.perf_counter() - started
    assert store.size("data") == source.stat().st_size
    return seconds


def _plain(location: Location, source: Path) -> float:
    client = location.client() if location.endpoint else None
    started = time.perf_counter()
    if client:
        client.upload_file(str(source), location.name, "data")
    else:
        copy = shutil.copyfile(source, Path(location.name, "temporary"))
        sync_path(copy)
        sync_path(copy.rename(copy.with_name("data")).parent)
    return time.perf_counter() - started


def _with_peak(write: Callable[[Location, Path], float], location: Location, source: Path) -> tuple[float, float]:
    seconds = write(location, source)
    return seconds, int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def _stream_row(kind: str, mebibytes: int, rounds: int) -> str:
    seconds: dict[object, list[float]] = {_fenced: [], _plain: []}
    peaks = dict.fromkeys(seconds, 0.0)
    with tempfile.NamedTemporaryFile() as source:
        block = os.urandom(64 * MIB)
        source.writelines(block for _ in range(mebibytes // 64 + 1))
        source.truncate(mebibytes * MIB)
        for number in range(rounds):
            for write in (_fenced, _plain)[:: -1 if number % 2 else 1]:
                time.sleep(_SETTLE_SECONDS if kind == "files" and mebibytes >= 1024 else 0)
                with _empty(kind) as location, multiprocessing.get_context("spawn").Pool(1) as process:
                    time.sleep(_S3_STARTUP_SECONDS if kind == "s3" and mebibytes >= 64 else 0)
                    took, peak = process.apply(_with_peak, (write, location, Path(source.name)))
                seconds[write].append(took)
                peaks[write] = max(peaks[write], peak)
    ratios = [plain / fenced for fenced, plain in zip(*seconds.values(), strict=True)]
    return (
        f"| {kind} | {mebibytes:,} | **{median(ratios):.2f}** ({min(ratios):.2f} – {max(ratios):.2f}) "
        f"| {mebibytes / median(seconds[_fenced]):.0f} | {peaks[_fenced]:.0f} | {peaks[_plain]:.0f} |"
    )


def _commit_seconds(kind: str, files: int) -> float:
    def write(number: int) -> None:
        path = f"{stage.path}/day={number // 100}/part-{number}"
        if client:
            client.put_object(Bucket=location.name, Key=path.split("/", 3)[3], Body=os.urandom(1000))
        else:
            Path(path).parent.mkdir(exist_ok=True)
            Path(path).write_bytes(os.urandom(1000))

    with _empty(kind) as location, location.store() as store, ThreadPoolExecutor(4) as threads:
        client = location.client() if location.endpoint else None
        with store.claim_dataset("data", Stamp(Token(1))).stage() as stage:
            list(threads.map(write, range(files)))
            started = time.perf_counter()
        seconds = time.perf_counter() - started
        assert store.size("data") == 1000 * files
        return seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_data", description=__doc__)
    parser.add_argument("--only", choices=["files", "s3"])
    parser.add_argument("--sizes", type=list_of(count), default=[1024, 6144], metavar="MIB,...")
    parser.add_argument(
        "--files",
        type=count,
        default=1000,
        help="files in the small dataset; the large one has ten times as many (default: %(default)s)",
    )
    parser.add_argument("--rounds", type=count, default=5)
    options, out = parser.parse_args(), Console(highlight=False).out
    if shutil.disk_usage(tempfile.gettempdir()).free < 3 * max(options.sizes) * MIB:
        parser.error("TMPDIR needs free space for three times the largest size")
    kinds = [options.only] if options.only else ["files", "s3"]
    out("; ".join(f"{name}: {value}" for name, value in describe().items()))
    out("\n| Store | MiB | Fenced / plain rate | MiB/s | Peak RSS, MiB | Plain peak RSS |\n|---|--:|---|--:|--:|--:|")
    for kind in kinds:
        for size in options.sizes:
            out(_stream_row(kind, size, options.rounds))
    out(f"\n| Store | Commit of {options.files:,} files | {10 * options.files:,} files | Factor |\n|---|--:|--:|--:|")
    for kind in kinds:
        pairs = [[_commit_seconds(kind, n * options.files) for n in (1, 10)] for _ in range(options.rounds)]
        few, many = map(median, zip(*pairs, strict=True))
        out(f"| {kind} | {few:.2f} s | {many:.2f} s | {many / few:.1f} |")


if __name__ == "__main__":
    use_disk()
    main()
