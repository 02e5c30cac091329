"""Resource templates, SQLSTATEs and error messages for the fence routine and protected tables."""

from dataclasses import dataclass
from string import Formatter
from typing import Final, NamedTuple, Self

from ..words import check_name


class Rejection(NamedTuple):
    """An error raised in SQL. ``text`` has no quotes or percent signs, so it is safe in any SQL literal."""

    sqlstate: str
    text: str


# The SQLSTATEs are public and permanent. The keys from "stale-token" to "duplicate" are the values of `Verdict`.
REJECTIONS: Final = {
    "not-fenced": Rejection("ZK001", "unfenced write. Use store.transaction() or call the fence routine first"),
    "stale-token": Rejection("ZK002", "stale token. Another worker took over: discard this result"),
    "token-collision": Rejection("ZK003", "another holder has used this token. Acquire the lock again"),
    "out-of-order": Rejection("ZK004", "request number already used. Send a higher op, or a stamp without one"),
    "wrong-namespace": Rejection("ZK005", "guarded by a lock of another namespace. Check the ensemble and namespace"),
    "wrong-lock": Rejection("ZK006", "guarded by another lock. Use that lock, or another resource name"),
    "read-only": Rejection("ZK007", "the stamp is read-only. Use a write grant"),
    "unfenced": Rejection("ZK008", "it has data but no mark. Stop all unfenced writers, then call adopt()"),
    "duplicate": Rejection("ZK009", "a request with this number was already committed. Do not repeat it"),
    "invalid": Rejection("ZK010", "invalid name or stamp. Pass 1 to 255 bytes and grant.delegate().to_json()"),
    "mark-corrupt": Rejection("ZK011", "its mark is invalid or has a newer format. Inspect the marks table"),
    "unsafe-store": Rejection("ZK012", "the server is not durable. Run zkfence check"),
    "autocommit": Rejection("ZK013", "the fence ends with its transaction. Begin a transaction first"),
}


@dataclass(frozen=True, slots=True)
class Template:
    """A template for the resource name of a row, such as ``order-{id}``.

    ``parts`` are pairs of literal text, which may be empty, and the column that follows it, if any.
    """

    text: str
    parts: tuple[tuple[str, str | None], ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a template. Raises ValueError (or its subclass `InvalidName`) if it is invalid."""
        check_name(text, "resource")
        advice = "Write column names in braces, as in 'order-{id}', and double a literal brace"
        try:
            fields = list(Formatter().parse(text))
        except ValueError as error:
            raise ValueError(f"invalid resource template {text!r}: {error}. {advice}") from error
        if "\0" in text or any(column == "" or spec or conversion for _, column, spec, conversion in fields):
            raise ValueError(f"invalid resource template {text!r}. {advice}; formats and NUL are not supported")
        return cls(text, tuple((literal, column) for literal, column, _, _ in fields))

    @property
    def columns(self) -> tuple[str, ...]:
        """The distinct column names. Empty if the whole table is one resource."""
        return tuple(dict.fromkeys(column for _, column in self.parts if column is not None))


@dataclass(frozen=True, slots=True)
class ProtectedTable:
    """A table whose triggers check that writes are fenced. ``resource`` is the template for its rows' resource names.

    If ``audit`` is true, unfenced writes are recorded instead of rejected. ``problem`` is set if the protection is
    broken, which fails the health check. ``warning`` describes a smaller gap, such as an unchecked TRUNCATE. A
    warning does not fail that check, which deployments may use as a readiness probe.
    """

    table: str
    resource: str
    audit: bool
    problem: str | None = None
    warning: str | None = None
