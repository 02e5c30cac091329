"""Time and memory of listing a store, and its effect on a worker: ``python -m benchmarks.listing``.

Each store is loaded in bulk with a tenth of its marks, and then with all of them. At both sizes, a new process runs
``resources()``, and another runs ``zkfence receiver list``, which also reads every mark. Meanwhile, a worker claims
and writes one resource every 20 ms. Its slowest job is compared with the slowest during as long a time without a
listing, but at most 10 seconds.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from zkfence_receivers import Receiver, Stamp, Token, open_receiver

from ._common import _arguments
from ._common._disk import use_disk
from ._common._machine import describe
from ._listing._stores import STORES

_JOB_INTERVAL: Final = 0.02
_MAX_BASELINE: Final = 10.0
# The peak comes from /proc, because that of getrusage() includes the parent's memory at the time of the fork.
_REPORT_USAGE: Final = """
import atexit, re, sys, time
def report():
    peak = re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]
    print(time.process_time(), peak, file=sys.stderr)  # noqa: T201
atexit.register(report)
"""
_NAMES: Final = """
from zkfence_receivers import open_receiver
with open_receiver(sys.argv[-1]) as store:
    for name in store.resources("order-"):
        sys.stdout.write(name + "\\n")
"""
_COMMAND: Final = """
from zkfence.cli import main
sys.argv[1:] = ["receiver", "list", sys.argv[-1], "order-"]
main()
"""
_tokens: Final = count(1)


class _Run(NamedTuple):
    seconds: float
    cpu_seconds: float
    mebibytes: float
    slowest_job: float


def _slowest_job(store: Receiver, is_over: Callable[[], bool]) -> float:
    slowest = 0.0
    while not is_over():
        began = time.monotonic()
        store.claim("busy", Stamp(Token(next(_tokens)), "id/busy")).write(b"data")
        slowest = max(slowest, time.monotonic() - began)
        time.sleep(_JOB_INTERVAL)
    return slowest


def _measure(program: str, url: str, store: Receiver, marks: int) -> _Run:
    with tempfile.TemporaryFile() as output, tempfile.NamedTemporaryFile() as errors:
        began = time.monotonic()
        command = [sys.executable, "-c", _REPORT_USAGE + program, url]
        with subprocess.Popen(command, stdout=output, stderr=errors) as process:
            slowest = _slowest_job(store, lambda: process.poll() is not None)
        seconds = time.monotonic() - began
        report = Path(errors.name).read_text(encoding="utf-8")
        output.seek(0)
        if process.returncode or len(set(output)) != marks:
            raise SystemExit(f"the listing failed or is incomplete: {report}")
    cpu_seconds, kibibytes = map(float, report.split()[-2:])
    return _Run(seconds, cpu_seconds, kibibytes / 1024, slowest)


def _run_store(name: str, scale: float, *, names_only: bool) -> None:
    size, start = STORES[name]
    size = round(size * scale)
    programs = {"resources()": _NAMES} if names_only else {"resources()": _NAMES, "receiver list": _COMMAND}
    with ExitStack() as stack:
        url, load = start(stack)
        store = stack.enter_context(open_receiver(url))
        store.claim("busy", Stamp(Token(next(_tokens)), "id/busy"))  # the first request also checks the store
        for numbers in (range(size // 10), range(size // 10, size)):
            load(numbers)
            for label, program in programs.items():
                run = _measure(program, url, store, numbers.stop)
                end = time.monotonic() + min(run.seconds, _MAX_BASELINE)
                baseline = _slowest_job(store, lambda end=end: time.monotonic() > end)  # type: ignore[misc]
                print(  # noqa: T201
                    f"{name:<9}{numbers.stop:>10,}  {label:<14}{run.seconds:>8.1f}{run.cpu_seconds:>8.1f}"
                    f"{run.mebibytes:>6.0f}{run.slowest_job * 1000:>12.0f}{baseline * 1000:>11.0f}",
                    flush=True,
                )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=STORES, default=list(STORES))
    parser.add_argument("--scale", type=_arguments.seconds, default=1.0, help="factor for the numbers of marks")
    parser.add_argument("--names-only", action="store_true", help="omit the command, which takes longer")
    options = parser.parse_args(arguments)
    use_disk()
    print(describe())  # noqa: T201
    print("store         marks  program        seconds   CPU s   MiB  slowest ms  otherwise")  # noqa: T201
    for name in options.only:
        _run_store(name, options.scale, names_only=options.names_only)


if __name__ == "__main__":
    main()
