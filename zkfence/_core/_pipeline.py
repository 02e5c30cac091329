"""Concurrent execution of independent protocol steps, so that they share round trips."""

from collections import deque
from collections.abc import Sequence
from itertools import islice

from .._errors import LockError
from ._operations import BATCH, Batch, Effect, Steps, send


def pipeline[T](tasks: Sequence[Steps[T]]) -> Steps[list[T | LockError]]:
    """Return the result of each task, or the `LockError` that it raised. Tasks must not watch nodes.

    A task's batch is never split, so the task gets the same ordering guarantees as when it runs alone.
    """
    results: dict[int, T | LockError] = {}
    pending: deque[tuple[int, Effect]] = deque()

    def resume(index: int, result: object) -> None:
        try:
            pending.append((index, tasks[index].send(result)))
        except StopIteration as stop:
            results[index] = stop.value
        except LockError as error:
            results[index] = error

    for index in range(len(tasks)):
        resume(index, None)
    while pending:
        batches: dict[int, Batch] = {}
        size = 0
        while pending and size < BATCH:
            index, effect = pending.popleft()
            if isinstance(effect, Batch):
                batches[index] = effect
                size += len(effect.operations)
            else:
                resume(index, (yield effect))
        if batches:
            replies = yield from send(*(operation for batch in batches.values() for operation in batch.operations))
            remaining = iter(replies.results)
            for index, batch in batches.items():
                resume(index, replies._replace(results=tuple(islice(remaining, len(batch.operations)))))
    return [results[index] for index in range(len(tasks))]
