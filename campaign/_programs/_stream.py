"""Copies a file through two streams and appends an entry."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ._context import Context


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        with lock as grant:
            # A delegate never learns that the lock is lost, so only the store can stop it.
            handle, name, token = store.claim(context.program, grant.delegate()), context.new_job(), int(grant.token)
            with context.journal.attempt(name, token), handle.open("w") as new:
                with suppress(FileNotFoundError), handle.open() as old:
                    shutil.copyfileobj(old, new)
                context.slow_work(token)
                new.write(f"{name} {token}\n")

    with context.lock() as lock, context.files() as store:
        yield job
