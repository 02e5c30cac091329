"""Pointer: a resource's mark, and which object holds its data."""

from __future__ import annotations

import enum
import hashlib
import json
import secrets
from dataclasses import dataclass
from typing import Final, Self
from urllib.parse import unquote

from .._versions._sweep import VERSION, new_version
from ..words import InvalidName, Mark, MarkCorrupt, Stamp, Token, encode_component
from ..words._encoding import load_object

FORMAT: Final = 1
_DATASET: Final = {"v": 2, "form": "dataset"}  # earlier releases must not take a manifest for data
HISTORY: Final = 32  # changes that a pointer remembers
_KEYS: Final = frozenset({"v", "mark", "body", "history"})
_BODY_KEYS: Final = frozenset({"key", "size", "sha256"})
_NOTHING: Final = ""  # stands in a history for 'there was no pointer'


@dataclass(frozen=True, slots=True)
class Pointer:
    """``history``: the random numbers of this change and of those before it, the last is its own.

    The numbers make every pointer, and so its ETag, different from all others. And they tell those who got no answer
    whether their change was accepted, even if others were accepted after it.
    """

    mark: Mark
    body: Body | None
    history: tuple[str, ...]
    is_dataset: bool = False

    @classmethod
    def after(cls, before: Pointer | None, mark: Mark, body: Body | None, *, is_dataset: bool = False) -> Self:
        """The pointer that is to replace ``before``. ``is_dataset`` applies only to the first one."""
        is_dataset = is_dataset if before is None else before.is_dataset
        history = (_NOTHING,) if before is None else before.history
        return cls(mark, body, (*history[1 - HISTORY :], secrets.token_hex(8)), is_dataset)

    def fate(self, current: Pointer | None) -> Fate:
        """What became of this one, sent to replace the one before it in its history; ``current`` was read later.

        Sound because a conditional write replaces exactly the pointer that it names, and no pointer comes back.
        """
        before, own = self.history[-2:]
        found = (_NOTHING,) if current is None else current.history
        if own in found:
            return Fate.APPLIED
        if found[-1] == before:
            return Fate.OPEN
        return Fate.NEVER if before in found else Fate.UNKNOWN

    def to_json(self) -> bytes:
        """Versioned JSON."""
        body = self.body and {"key": self.body.key, "size": self.body.size, "sha256": self.body.sha256}
        fields = {"v": FORMAT, "mark": json.loads(self.mark.to_json()), "body": body, "history": self.history}
        if self.is_dataset:
            fields |= _DATASET
        return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()

    @classmethod
    def from_json(cls, text: bytes, resource: str) -> Self:
        """Read `to_json`'s form; raises `MarkCorrupt` for anything else, a newer format version among it."""
        try:
            fields = load_object(text)
            is_dataset = all(fields.get(name) == value for name, value in _DATASET.items())
            if is_dataset:
                del fields["form"]
            version = FORMAT if is_dataset else fields["v"]
            if type(version) is not int or version != FORMAT:
                raise MarkCorrupt(
                    resource, f"unsupported pointer format {version!r}; this version reads format {FORMAT}"
                )
            if fields.keys() != _KEYS:
                raise MarkCorrupt(resource, "the pointer has missing or unexpected fields")
            mark = Mark.from_json(json.dumps(fields["mark"]), resource)
            return cls(mark, _body(fields["body"]), _history(fields["history"]), is_dataset)
        except (ValueError, TypeError, KeyError) as error:
            raise MarkCorrupt(resource, f"the pointer cannot be read: {error}") from error


@dataclass(frozen=True, slots=True)
class Body:
    """``key`` of the object, ``size`` in bytes, ``sha256`` in hex (``None`` where the store made the copy)."""

    key: str
    size: int
    sha256: str | None

    @property
    def version(self) -> str:
        return self.key.rpartition("/")[2]


class Fate(enum.Enum):
    """What became of a pointer that was sent."""

    APPLIED = "applied"
    OPEN = "open"  # not applied so far; a copy that is still under way may be
    NEVER = "never"  # not applied, and no copy of it ever will be
    UNKNOWN = "unknown"  # too much has happened since


def _body(fields: object) -> Body | None:
    if fields is None:
        return None
    if not isinstance(fields, dict) or fields.keys() != _BODY_KEYS:
        raise ValueError("the body has missing or unexpected fields")
    key, size, sha256 = fields["key"], fields["size"], fields["sha256"]
    if not isinstance(key, str) or type(size) is not int or not (sha256 is None or isinstance(sha256, str)):
        raise ValueError("a field of the body has the wrong type")
    return Body(key, size, sha256)


def _history(numbers: object) -> tuple[str, ...]:
    if not isinstance(numbers, list) or len(numbers) < 2 or not all(isinstance(number, str) for number in numbers):
        raise ValueError("the history must be a list of at least two numbers")
    return tuple(numbers)


_MAX_PREFIX: Final = 256  # bytes; a key has at most 1,024
_MAX_COMPONENT: Final = 240  # bytes; stores that keep objects as files allow 255


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one resource's objects.

    ``plain`` is where an application that knows nothing of zkfence has the data; ``unencoded``, where it may have it
    under a name that we encode, unless there is a ``namesake``: the pointer of a resource whose encoded name that is.
    Everything of ours is under ``.zkfence/``; no encoded name begins with a dot.
    """

    plain: str
    unencoded: str
    namesake: str
    pointer: str
    bodies: str
    resets: str
    replaced: str
    datasets: str
    swept: str

    @classmethod
    def of(cls, prefix: str, resource: str) -> Self:
        return cls._of(prefix, resource, _component(resource))

    @classmethod
    def at(cls, prefix: str, component: str) -> Self:
        """From the encoded name alone. For a long name, only the keys under ``.zkfence/`` are right."""
        return cls._of(prefix, unquote(component), component)

    @classmethod
    def _of(cls, prefix: str, resource: str, component: str) -> Self:
        ours = f"{prefix}/.zkfence/{component}/"
        # Tools disagree on whether to decode percent signs in a URL, so a dataset's path has none.
        digest = component.partition("!")[2] or hashlib.sha256(resource.encode()).hexdigest()
        in_urls = f".{digest}" if "%" in component or "!" in component else component
        return cls(
            plain=f"{prefix}/{component}",
            unencoded=f"{prefix}/{resource}",
            namesake=f"{prefix}/.zkfence/{resource}/pointer.json",
            pointer=f"{ours}pointer.json",
            bodies=f"{ours}body/",
            resets=f"{ours}reset/",
            replaced=f"{ours}replaced/",
            datasets=f"{prefix}/.zkfence/{in_urls}/data/",
            swept=f"{ours}swept.json",
        )

    def new_body(self, stamp: Stamp) -> str:
        """A key that no other body has or will have; it tells whose it was."""
        return self.bodies + new_version(stamp)

    def token_of(self, body: str) -> Token | None:
        """Whose body it is; ``None`` where the key is none of ours."""
        found = VERSION.fullmatch(body.removeprefix(self.bodies))
        return Token(int(found[1])) if found and body.startswith(self.bodies) else None


def probe_key(prefix: str) -> str:
    """A key for an object that only a look at the store uses."""
    return f"{prefix}/.zkfence/.probe/{secrets.token_hex(8)}"


def check_prefix(prefix: str) -> str:
    """Return ``prefix``, or raise `InvalidName`."""
    if not isinstance(prefix, str):
        raise InvalidName(f"prefix must be a string, got {type(prefix).__name__}")
    if not prefix.isascii() or not prefix.isprintable() or len(prefix) > _MAX_PREFIX:
        raise InvalidName(f"prefix must be printable ASCII of at most {_MAX_PREFIX} bytes, got {prefix!r}")
    if any(part in ("", ".", "..") for part in prefix.split("/")):
        raise InvalidName(f"prefix must not contain empty, '.' or '..' segments, got {prefix!r}")
    return prefix


def _component(resource: str) -> str:
    # "!" is in no encoded name: no short name looks like a long one.
    component = encode_component(resource)
    if len(component) <= _MAX_COMPONENT:
        return component
    digest = hashlib.sha256(resource.encode()).hexdigest()
    return f"{component[: _MAX_COMPONENT - 1 - len(digest)]}!{digest}"
