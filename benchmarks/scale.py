"""Benchmark of time and memory growth between workloads of size N and 10 N: ``python -m benchmarks.scale``.

See docs/internals/benchmarks.md for the method and the output format.
"""

import argparse
import asyncio
import io
import json
import math
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from kazoo.security import make_digest_acl
from rich.console import Console
from rich.table import Table

import zkfence
from zkfence import aio
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble
from zkfence.verify import check, read_history
from zkfence_receivers import FileReceiver, Token

from ._common import _machine
from ._common._arguments import count, list_of

_SCALE_FACTOR: Final = 10  # size of the large workload, as a multiple of N
_KIB_PER_MIB: Final = 1024  # KiB per MiB

Work = Iterator[None]
"""A generator that does its setup, yields once, and then runs the measured work."""


def contenders(hosts: str, number: int) -> Work:
    """Run ``number`` concurrent tasks that each acquire the same lock."""

    async def run() -> None:
        async with aio.connect(hosts, session_timeout=30.0) as zk:
            await asyncio.gather(*(_use(zk, f"one of {number}") for _ in range(number)))

    yield
    asyncio.run(run())


def names(hosts: str, number: int) -> Work:
    """Acquire ``number`` new locks concurrently."""

    async def run() -> None:
        async with aio.connect(hosts, session_timeout=30.0) as zk:
            await asyncio.gather(*(_use(zk, f"new {number}/{each}") for each in range(number)))

    yield
    asyncio.run(run())


async def _use(zk: zkfence.Client, name: str) -> None:
    async with aio.FencedLock(zk, name):
        pass


def held(hosts: str, number: int) -> Work:
    """Acquire ``number`` locks in one thread, then release them all."""
    with zkfence.connect(hosts, session_timeout=30.0) as zk:
        yield
        grants = [zkfence.FencedLock(zk, f"held {each}").acquire() for each in range(number)]
        for grant in grants:
            grant.release()


def connections(hosts: str, number: int) -> Work:
    """Open ``number`` clients in one process, each holding a separate lock."""
    with ExitStack() as stack:
        yield
        for each in range(number):
            zk = stack.enter_context(zkfence.connect(hosts, session_timeout=30.0))
            stack.enter_context(zkfence.FencedLock(zk, f"connection {each}"))


def data(hosts: str, number: int) -> Work:
    """Write and read a resource of ``number`` bytes."""
    with _resources(hosts) as (store, grant):
        resource, payload = store.claim("data", grant), bytes(number)
        yield
        resource.write(payload)
        resource.read()


def resources(hosts: str, number: int) -> Work:
    """Claim and write ``number`` resources in one store."""
    with _resources(hosts) as (store, grant):
        yield
        for each in range(number):
            store.claim(f"resource {each}", grant).write(b"data")


@contextmanager
def _resources(hosts: str) -> Iterator[tuple[FileReceiver, zkfence.Grant]]:
    with (
        tempfile.TemporaryDirectory() as folder,
        FileReceiver(folder) as store,
        zkfence.connect(hosts, session_timeout=30.0) as zk,
        zkfence.FencedLock(zk, "a") as grant,
    ):
        yield store, grant


def history(hosts: str, number: int) -> Work:
    """Verify a history of ``number`` acquire, claim, write and release cycles on one resource."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "history.jsonl")
        with path.open("w", encoding="utf-8") as file:
            for event in _events(number):
                file.write(json.dumps(event) + "\n")
        yield
        assert not check(read_history(path)).violations


def _events(cycles: int) -> Iterator[dict[str, object]]:
    yield {"event": "start", "v": 1, "process": "p", "clock": "c"}
    ids = iter(range(4 * cycles))
    now = iter(range(8 * cycles))
    for cycle in range(cycles):
        stamp = {"lock": "n/a", "token": str(Token.of(1, cycle)), "holder": f"h{cycle}"}
        request = {"resource": "r", **stamp}
        for action, invocation, completion in (
            ("acquire", {"lock": "a"}, stamp),
            ("claim", {**request, "op": 1}, {}),
            ("write", {**request, "op": 2, "value": f"{cycle}"}, {}),
            ("release", stamp, {}),
        ):
            each = next(ids)
            yield {"event": "invoke", "time": next(now), "id": each, "action": action, **invocation}
            yield {"event": "ok", "time": next(now), "id": each, **completion}


def command(line: str, hosts: str, number: int) -> Work:
    """Run a `zkfence` command on a protected namespace with ``number`` idle locks that have UUID names."""

    def run(namespace: str) -> None:
        arguments = [*line.split(), "--zk", hosts, "--namespace", namespace, "--zk-auth", "digest:worker:secret"]
        with redirect_stdout(io.StringIO()) as output:
            assert not app(arguments, standalone_mode=False), output.getvalue()

    _add_locks(hosts, f"/warm-up-{number}", 1)
    _add_locks(hosts, f"/idle-{number}", number)
    run(f"/warm-up-{number}")  # warm up, to exclude import time from the measurement
    yield
    run(f"/idle-{number}")


def _add_locks(hosts: str, namespace: str, number: int) -> None:
    """Bulk-create the nodes of ``number`` idle locks, which is much faster than acquiring each one."""
    acl = [make_digest_acl("worker", "secret", all=True)]
    with zkfence.connect(hosts, session_timeout=30.0, auth=[("digest", "worker:secret")], acl=acl) as zk:
        zkfence.FencedLock(zk, "first", namespace=namespace).acquire().release()
        data, _ = zk.get(f"{namespace}/locks/first")
        for start in range(1, number, 100):
            transaction = zk.transaction()
            for _ in range(min(100, number - start)):
                path = f"{namespace}/locks/order-{uuid.uuid4()}"
                transaction.create(path, data, acl)
                transaction.create(f"{path}/1", b"", acl)
            assert not any(isinstance(result, Exception) for result in transaction.commit())


class Workload(NamedTuple):
    work: Callable[[str, int], Work]
    base_size: int
    """The workload size N, large enough to make fixed overhead negligible."""


WORKLOADS: Final = {
    "contenders": Workload(contenders, 200),
    "names": Workload(names, 100),
    "held": Workload(held, 100),
    "connections": Workload(connections, 10),
    "data": Workload(data, 10_000_000),
    "resources": Workload(resources, 100),
    "history": Workload(history, 10_000),
    "check": Workload(partial(command, "check"), 10_000),
    "list": Workload(partial(command, "locks list"), 10_000),
    "tidy": Workload(partial(command, "locks tidy --idle 0s --yes"), 10_000),
    "raise": Workload(partial(command, "epoch raise --above 5.0 --yes"), 10_000),
}


class Cost(NamedTuple):
    """Elapsed time, and peak memory growth in MiB."""

    seconds: float
    memory: float


def measure(name: str, hosts: str, number: int) -> Cost:
    """Measure one workload. Call this in a fresh process."""
    work = WORKLOADS[name].work(hosts, number)
    next(work)
    Path("/proc/self/clear_refs").write_text("5")  # reset the peak RSS counter
    before, started = _memory("VmRSS"), time.perf_counter()
    next(work, None)
    return Cost(time.perf_counter() - started, max(_memory("VmHWM") - before, 1 / _KIB_PER_MIB))


def _memory(field: str) -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) / _KIB_PER_MIB


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scale", description="Measure how time and memory grow with the workload."
    )
    parser.add_argument(
        "--only", type=list_of(_workload_name), metavar="NAMES", default=WORKLOADS, help=",".join(WORKLOADS)
    )
    parser.add_argument("--rounds", type=count, metavar="N", help="rounds to take the median of (default: 3)")
    parser.add_argument("--quick", action="store_true", help="run 1 round with a tenth of the workload")
    options = parser.parse_args(arguments)
    rounds = options.rounds or (1 if options.quick else 3)
    console = Console(width=None if sys.stdout.isatty() else 120)
    for fact, value in _machine.describe().items():
        console.print(f"{fact}: {value}", highlight=False, markup=False)
    table = Table("", "N", "time", "10 N", "exponent", "memory", "10 N", "exponent")
    for name in options.only:
        base_size = WORKLOADS[name].base_size // (10 if options.quick else 1)
        small, large = _costs(name, base_size, rounds)
        cells = [f"{base_size:,}"]
        for unit, small_cost, large_cost in zip(("s", "MiB"), small, large, strict=True):
            cells += [
                f"{small_cost:.3g} {unit}",
                f"{large_cost:.3g} {unit}",
                f"{math.log(large_cost / small_cost, _SCALE_FACTOR):.2f}",
            ]
        table.add_row(name, *cells)
    console.print(table)
    return 0


def _workload_name(name: str) -> str:
    if name not in WORKLOADS:
        raise argparse.ArgumentTypeError(f"unknown benchmark {name!r}; choose from {', '.join(WORKLOADS)}")
    return name


def _costs(name: str, base_size: int, rounds: int) -> Sequence[Cost]:
    """Return the median costs for N and 10 N. Each round starts a new, empty ZooKeeper server."""
    costs: dict[int, list[Cost]] = {base_size: [], base_size * _SCALE_FACTOR: []}
    for _ in range(rounds):
        with LocalEnsemble(durable=False, heap="512m") as ensemble:
            for number, measured in costs.items():
                with ProcessPoolExecutor(1, get_context("spawn")) as process:
                    measured.append(process.submit(measure, name, ensemble.hosts, number).result())
    return [Cost(*map(median, zip(*measured, strict=True))) for measured in costs.values()]


if __name__ == "__main__":
    sys.exit(main())
