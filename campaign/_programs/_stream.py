"""Workload that rewrites a file through streams, appending one entry each time."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ._context import Context


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        with lock as grant:
            # A delegate skips the client-side lock check, so only the store can reject a stale write.
            handle, name, token = store.claim(context.program, grant.delegate()), context.new_job(), int(grant.token)
            with context.journal.attempt(name, token), handle.open("w") as new:
                with suppress(FileNotFoundError), handle.open() as old:
                    shutil.copyfileobj(old, new)
                context.slow_work(token)
                new.write(f"{name} {token}\n")

    with context.lock(max_hold=3.0) as lock, context.files() as store:
        yield job
