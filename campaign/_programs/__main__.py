"""Worker process for an application workload: ``python -m campaign._programs OPTIONS NAME``."""

import random
import sys
import time
from contextlib import suppress
from importlib import import_module

from zkfence_receivers import ZkfenceError

from .._worker_options import WorkerOptions
from . import module_of
from ._context import Context


def main(path: str, name: str) -> None:
    options = WorkerOptions.load(path)
    context = Context(options, name)
    with import_module(module_of(context.program)).jobs(context) as job:
        while not options.stop_file.exists():
            with suppress(ZkfenceError):
                job()
            time.sleep(random.uniform(0.05, 0.3))  # noqa: S311  # leaves CPU time for the other workers
        options.idle(name)


if __name__ == "__main__":
    main(*sys.argv[1:])
