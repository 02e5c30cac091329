"""The stamp that is sent with every request, and its JSON and HTTP header formats."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

from ._encoding import decode_component, encode_component, load_object
from ._errors import InvalidStamp, InvalidToken
from ._token import Token

FORMAT: Final = 1
MAX_OP: Final = 2**53 - 1  # the largest integer that is exact as a double, and thus in every store

_KEYS: Final = frozenset({"v", "token", "lock", "holder", "mode", "op"})
_HEADER: Final = "Fencing-"
_ALTERNATIVE_HEADER: Final = "X-Fencing-"  # an alternative prefix that other implementations use
_MAX_FIELD_BYTES: Final = 1024  # limit for the lock and holder fields, which are copied into every mark and error
_OP: Final = re.compile(r"[1-9][0-9]{0,15}", re.ASCII)


class Mode(StrEnum):
    """The access that a stamp permits."""

    WRITE = "write"
    READ = "read"


@dataclass(frozen=True, slots=True)
class Stamp:
    """The fencing information sent with a request.

    ``token`` is the grant's fencing token; a plain ``int`` is validated and converted. ``lock`` has the form
    ``<namespace id>/<lock name>``, because tokens of different locks cannot be compared. ``holder`` is the grant's
    GUID, which distinguishes two holders of the same token. Both are limited to 1024 bytes. Third-party clients may
    leave them empty; an empty string is compared like any other.

    ``op`` numbers the grant's requests on the resource, starting at 1. It is ``None`` for readers, delegates and
    clients that do not number requests. A request without ``op`` **must not** be retried, because a delayed duplicate
    looks like a new request.
    """

    token: Token
    lock: str = ""
    holder: str = ""
    mode: Mode = Mode.WRITE
    op: int | None = None

    def __post_init__(self) -> None:
        if type(self.token) is not Token:
            object.__setattr__(self, "token", Token(self.token))
        for field in ("lock", "holder"):
            text = getattr(self, field)
            if not isinstance(text, str):
                raise InvalidStamp(f"a stamp's {field} must be a string, got {text!r}")
            try:
                size = len(text.encode())
            except UnicodeEncodeError as error:
                raise InvalidStamp(f"a stamp's {field} must be valid Unicode, not {text!r}") from error
            if size > _MAX_FIELD_BYTES:
                raise InvalidStamp(f"a stamp's {field} must be at most {_MAX_FIELD_BYTES} bytes in UTF-8, got {size}")
        try:
            object.__setattr__(self, "mode", Mode(self.mode))
        except ValueError:
            raise InvalidStamp(f"a stamp's mode must be 'write' or 'read', got {self.mode!r}") from None
        if self.op is not None and (type(self.op) is not int or not 1 <= self.op <= MAX_OP):
            raise InvalidStamp(f"a stamp's op must be an integer from 1 to 2**53-1, got {self.op!r}")

    def later(self, requests: int) -> Self:
        """Return the stamp with its request number advanced, or unchanged if it has no number."""
        if self.op is None or requests == 0:
            return self
        if self.op + requests > MAX_OP:
            raise InvalidStamp("a grant cannot send more than 2**53-1 requests to a resource")
        stamp = object.__new__(type(self))  # skip validation on this hot path: the other fields are unchanged
        put = object.__setattr__
        put(stamp, "token", self.token)
        put(stamp, "lock", self.lock)
        put(stamp, "holder", self.holder)
        put(stamp, "mode", self.mode)
        put(stamp, "op", self.op + requests)
        return stamp

    def to_json(self) -> str:
        """Serialize the stamp as versioned JSON, with the token as a string."""
        fields: dict[str, object] = {"v": FORMAT, "token": str(self.token), "lock": self.lock, "holder": self.holder}
        fields["mode"] = self.mode.value
        if self.op is not None:
            fields["op"] = self.op
        return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))

    @classmethod
    def from_json(cls, text: str | bytes) -> Self:
        """Parse the output of `to_json`. Raises `InvalidStamp` or `InvalidToken`."""
        try:
            fields = load_object(text)
        except ValueError as error:
            raise InvalidStamp(f"a stamp must be a JSON object: {error}") from error
        version = fields.get("v")
        if type(version) is not int or version != FORMAT:
            raise InvalidStamp(f"this library reads stamps of format {FORMAT}, not {version!r}; upgrade the older side")
        unknown = fields.keys() - _KEYS
        if unknown:
            raise InvalidStamp(
                f"unknown fields for a stamp of format {FORMAT}: {', '.join(map(repr, sorted(unknown)))}"
            )
        if "token" not in fields:
            raise InvalidToken("the stamp has no token")
        token = Token.parse(fields["token"])
        return cls(
            token, fields.get("lock", ""), fields.get("holder", ""), fields.get("mode", Mode.WRITE), fields.get("op")
        )

    def to_headers(self) -> dict[str, str]:
        """Return the stamp as ASCII HTTP headers: ``Fencing-Token`` and the other ``Fencing-*`` headers."""
        headers = {
            f"{_HEADER}Version": str(FORMAT),
            f"{_HEADER}Token": str(self.token),
            f"{_HEADER}Lock": encode_component(self.lock),
            f"{_HEADER}Holder": encode_component(self.holder),
            f"{_HEADER}Mode": self.mode.value,
        }
        if self.op is not None:
            headers[f"{_HEADER}Op"] = str(self.op)
        return headers

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Self:
        """Parse the output of `to_headers`. Names are case-insensitive and may have an ``X-`` prefix.

        Raises `InvalidStamp` or `InvalidToken`.
        """
        if hasattr(headers, "headers"):
            raise TypeError(f"expected a mapping such as request.headers, got {type(headers).__name__}")
        found: dict[str, str] = {}
        for name, value in headers.items():
            if not all(isinstance(text, str) for text in (name, value)):
                raise InvalidStamp(f"headers must be strings, got {name!r}: {value!r}")
            if not name.isascii():
                continue
            key = name.lower()
            if key.startswith(_ALTERNATIVE_HEADER.lower()):
                key = key.removeprefix("x-")
            if key.startswith(_HEADER.lower()):
                if key in found:
                    raise InvalidStamp(f"the header {name} appears twice")
                found[key] = value

        def header(name: str) -> str | None:
            return found.get(f"{_HEADER}{name}".lower())

        if header("Version") not in (None, str(FORMAT)):
            raise InvalidStamp(f"this library reads stamps of format {FORMAT}, not {header('Version')!r}")
        op = header("Op")
        if op is not None and _OP.fullmatch(op) is None:
            raise InvalidStamp(f"{_HEADER}Op must be an integer from 1 to 2**53-1, got {op!r}")
        try:
            lock, holder = (decode_component(header(name) or "") for name in ("Lock", "Holder"))
        except ValueError as error:
            raise InvalidStamp(f"{_HEADER}Lock and {_HEADER}Holder must be percent-encoded: {error}") from error
        token = header("Token")
        if token is None:
            raise InvalidToken(f"the header {_HEADER}Token is missing: set it to str(token)")
        return cls(
            Token.parse(token),
            lock,
            holder,
            Mode.WRITE if (mode := header("Mode")) is None else mode,  # type: ignore[arg-type]  # checked in __post_init__
            None if op is None else int(op),
        )


def is_numbered(stamp: Stamp) -> bool:
    """Return whether the stamp has a request number, which lets a receiver deduplicate retries.

    Stamps of delegates, readers and some third-party clients have none.
    """
    return stamp.op is not None
