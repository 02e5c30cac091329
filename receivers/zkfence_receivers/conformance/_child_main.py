"""Entry point of `Child` processes. Reads a task from standard input and prints its results as JSON lines."""

import importlib
import importlib.util
import json
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import Final

from .._receiver import Receiver
from ._async_adapter import open_blocking
from ._load import race, run_writer, token_source


def main() -> None:
    stdin = sys.stdin.buffer
    _import(pickle.load(stdin))  # noqa: S301  # sent by the parent process
    opener, task, arguments = pickle.loads(pickle.load(stdin))  # noqa: S301
    with open_blocking(opener) as store:
        _report("ready")
        if stdin.readline():
            for result in _TASKS[task](store, *arguments):
                _report(result)


def _report(result: object) -> None:
    # Use a single write, so that threads do not interleave and a kill truncates at most the last line.
    os.write(sys.stdout.fileno(), f"{json.dumps(result)}\n".encode())


def _import(modules: Mapping[str, str]) -> None:
    for name, file in modules.items():
        try:
            importlib.import_module(name)
        except ImportError:
            spec = importlib.util.spec_from_file_location(name, file)
            if spec is None or spec.loader is None:
                raise
            module = sys.modules[name] = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)


def _race(store: Receiver, resource: str, threads: int, seed: int, seconds: float) -> Iterator[object]:
    with ThreadPoolExecutor(threads) as pool:
        runs = [pool.submit(race, store, resource, seed * 1000 + number, seconds) for number in range(threads)]
        for run in runs:
            yield from map(asdict, run.result())


def _work(store: Receiver, resource: str, index: int) -> Iterator[object]:
    def acknowledged(token: int, op: int) -> None:
        _report([token, op])

    run_writer(store, resource, token_source(index), acknowledged, threading.Event())
    yield from ()


_TASKS: Final[dict[str, Callable[..., Iterator[object]]]] = {"race": _race, "work": _work}

if __name__ == "__main__":
    main()
