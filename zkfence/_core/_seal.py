"""Seals: how a session knows that what it has cached is still valid."""

from __future__ import annotations

from typing import Protocol


class Seal:
    """A watch that nobody waits for. As long as it `is_unbroken`, no answer that has come shows its node changed.

    One `Get` puts it on its node, and no second one does.
    """

    __slots__ = ("connection", "path")

    def __init__(self, path: str, connection: int) -> None:
        self.path = path
        self.connection = connection

    def __call__(self, event: object) -> None:
        """kazoo calls what it takes off the node."""


class SealChecker(Protocol):
    def is_unbroken(self, seal: Seal) -> bool: ...
