"""A receiver without fencing, used as a control to show that a test can detect lost updates."""

import os
from pathlib import Path

from zkfence_receivers import Action, Mark, Receiver, Reply, Request


class Unfenced(Receiver):
    """A file store that accepts every write regardless of its token."""

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._folder = Path(folder)
        self._folder.mkdir(parents=True, exist_ok=True)

    def mark(self, resource: str) -> Mark | None:
        return None

    def perform(self, request: Request) -> Reply:
        path = self._folder / request.resource
        if request.action is Action.WRITE:
            draft = path.with_suffix(f".{request.stamp.token}")
            draft.write_bytes(request.payload)
            draft.rename(path)
        return Reply(data=path.read_bytes() if path.exists() else None)
