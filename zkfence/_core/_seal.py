"""Seals: watches that invalidate a session's cache when the namespace node changes."""

from typing import Protocol


class Seal:
    """A watch that is polled instead of awaited. It fires before any response reflects a change to its node.

    Each instance must be set by exactly one `Get`.
    """

    __slots__ = ("connection", "path")

    def __init__(self, path: str, connection: int) -> None:
        self.path = path
        self.connection = connection

    def __call__(self, event: object) -> None:
        """Ignore the event. kazoo requires watches to be callable."""


class SealChecker(Protocol):
    def is_unbroken(self, seal: Seal) -> bool: ...
