"""Fake grants and stamps with arbitrary tokens."""

from typing import Any, Final

from ..words import Mode, Stamp, Stamps, Token

LOCK: Final = "0f3c9a1e/reports"


class Grant:
    """A stand-in for a lock's grant, with a token of your choice and a request counter for each resource."""

    def __init__(self, token: int, *, lock: str = LOCK, holder: str | None = None, mode: Mode = Mode.WRITE) -> None:
        self._first = Stamp(Token(token), lock, holder or f"guid-{token}", mode, None if mode is Mode.READ else 1)
        self._stamps: dict[str, Stamps] = {}

    def stamps(self, resource: str) -> Stamps:
        """Return this grant's request counter for ``resource``."""
        return self._stamps.setdefault(resource, Stamps(self._first))


def stamp(token: int, op: int | None = 1, **changes: Any) -> Stamp:
    """Return a stamp for the same holder as a `Grant` with this token. ``changes`` overrides its fields."""
    fields: dict[str, Any] = {"lock": LOCK, "holder": f"guid-{token}", "op": op, **changes}
    return Stamp(Token(token), **fields)
