"""Dataset: a directory tree that any tool writes and one fenced request publishes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ._receiver import Handle
from ._staged import StagedDataset
from .words import Stamp, StoreFailed


@dataclass(frozen=True, slots=True)
class Stage:
    """The private location of a dataset's next version."""

    path: str
    """An empty local directory, or a URL such as ``s3://bucket/…``, without a trailing slash."""


class Dataset:
    """A claimed dataset, as returned by ``claim_dataset``. Read it with `Receiver.snapshot`."""

    def __init__(self, handle: Handle, begin: Callable[[str, Stamp], StagedDataset]) -> None:
        self._handle = handle
        self._begin = begin
        self.resource = handle.resource

    @contextmanager
    def stage(self, *, allow_empty: bool = False) -> Iterator[Stage]:
        """Yield a stage, whose ``path`` is an empty directory or a URL. On a clean exit, it replaces the dataset.

        Any number of processes may write under ``stage.path``; close their files and wait for them inside the block. An
        exception discards the stage. The commit copies no data and raises the same errors as `Handle.write`.

        A stage without files raises `StoreFailed`, unless ``allow_empty`` is set.
        """
        with self._handle._committing(self._begin) as staged:
            yield Stage(staged.path)
            staged.seal()
            if staged.is_empty and not allow_empty:
                raise StoreFailed(
                    self.resource,
                    f"{self.resource!r}: no files were written under {staged.path}/. Nothing was changed. Check that "
                    "the workers use this store and have finished, or pass allow_empty=True to publish an empty "
                    "dataset",
                )
