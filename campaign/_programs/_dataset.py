"""Workload that republishes a two-file dataset with one more entry, while old versions are cleaned up."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ._context import Context


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    def job() -> None:
        with lock as grant:
            # a delegate skips the client-side lock check
            dataset = store.claim_dataset(context.program, grant.delegate())
            name, token = context.new_job(), int(grant.token)
            with context.journal.attempt(name, token), dataset.stage() as stage:
                snapshot = store.snapshot(context.program)
                earlier = "".join(Path(path).read_text() for path in snapshot.files) if snapshot else ""
                _write(Path(stage.path, "part=0", "entries"), earlier)
                context.slow_work(token)
                _write(Path(stage.path, "part=1", "entries"), f"{name} {token}\n")

    with context.lock() as lock, context.files() as store:
        yield job


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True)
    path.write_text(text)
