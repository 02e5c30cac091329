"""The progress bar of commands that work through all locks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn


@contextmanager
def progress(description: str) -> Iterator[Callable[[int, int | None], None]]:
    """Yield a callback for the completed and the total count. It shows a bar only if stderr is a terminal.

    The bar disappears when the counts are equal, so that the command can print again.
    """
    console = Console(stderr=True)
    if not console.is_interactive:
        yield lambda done, total: None
        return
    columns = (TextColumn(description), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True, redirect_stdout=False) as bar:
        task = bar.add_task(description, total=None)

        def update(done: int, total: int | None) -> None:
            bar.update(task, completed=done, total=total)
            if done == total:
                bar.stop()

        yield update
