"""Store: what each kind of store tells the command line of itself."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import ClassVar, Final, NamedTuple

from zkfence_receivers import Receiver
from zkfence_receivers._paths import local_path

_URL: Final = re.compile(r"(\w+://)(?:([^:@/?#]*)(:[^@/?#]*)?@)?([^@?#]*)(\?[^@]*)?", re.ASCII)


class AddressError(Exception):
    """An address that leads to no store. The message says what to type, and has no password."""


class Opened(NamedTuple):
    """``where``: the store for people, without passwords."""

    receiver: Receiver
    where: str


@dataclass(frozen=True, slots=True)
class Findings:
    """What `Store.check` has found out. ``problems`` make a store unsafe; ``unknown`` is what it did not let itself be
    asked; ``hints`` are worth a thought; ``warnings`` are ways to lose data that depend on how clients use it."""

    where: str
    facts: dict[str, str]
    problems: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    hints: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class Store(ABC):
    """A store as people name it. The arguments of a subclass are those that its commands take: the address first, then
    options, which all have defaults.

    ``summary`` and ``example``, an address, are for the help. ``adopts``: the data of others that can be put under a
    lock. ``commands``: what only this kind of store has.
    """

    summary: ClassVar[str]
    example: ClassVar[str]
    adopts: ClassVar[str | None] = None
    commands: ClassVar[tuple[Callable[..., None], ...]] = ()

    @abstractmethod
    def __init__(self, address: str) -> None: ...

    @classmethod
    @abstractmethod
    def knows(cls, address: str) -> bool:
        """Whether it looks like an address of this kind."""

    @abstractmethod
    def open(self, *, as_it_is: bool = False) -> AbstractContextManager[Opened]:
        """Raises `AddressError`, ImportError where an extra is missing, and what the receiver raises.

        ``as_it_is``: for bad times. Nothing is made where there is no store, and none is refused for its settings.
        """

    def make(self) -> None:  # noqa: B027  # most have nothing to make
        """Make a store of what is none yet, where a receiver does that by itself when it is first opened."""

    def preview(self) -> AbstractContextManager[Opened]:
        """To look at what `open` finds after a `make`, without making it."""
        return self.open(as_it_is=True)

    @abstractmethod
    def check(self) -> Findings:
        """Changes nothing that stays. Its docstring is the command's help. Raises what `open` raises."""

    def instead(self, resource: str) -> str | None:
        """What ``resource`` has in the place of plain data, for people."""
        return None


def masked(url: str) -> str:
    """A URL as it may be shown; where a password's end is in doubt, next to nothing of it."""
    match = _URL.fullmatch(url)
    if match is None:
        scheme, separator, _ = url.partition("://")
        return f"{scheme}://…" if separator else "…"
    scheme, user, password, place, options = match.groups()
    known = f"{user}:***@" if password else "***@" if user else ""  # redis-cli takes a name alone for the password
    return f"{scheme}{known}{place}{'?…' if options else ''}"  # options can have a password too


def path_of(address: str) -> Path:
    """Raises `AddressError`."""
    try:
        return local_path(address)
    except ValueError as error:
        raise AddressError(str(error)) from error


def absent(path: Path, receiver: str) -> AddressError:
    """The error for a store that is not there. ``receiver``: the class that would make it."""
    parent = path.absolute().parent
    if not parent.is_dir():
        return AddressError(f"{path} does not exist, and neither does {parent}")
    return AddressError(
        f"{path} does not exist yet. {receiver} makes it when it is first opened; to look at it before that, make it "
        "yourself"
    )


def leads_to(kind: Callable[[Path], bool], address: str) -> bool:
    """Whether ``address`` is a path to something of that kind."""
    try:
        return kind(path_of(address))
    except AddressError:
        return False


@contextmanager
def trial_in(folder: Path) -> Iterator[Path]:
    """A folder in that one, to try what its file system can do; it is gone afterwards. Raises `AddressError`."""
    try:
        trial = TemporaryDirectory(prefix=".zkfence-check-", dir=folder)
    except OSError as error:
        raise AddressError(f"{folder} cannot be written by this user: {error}") from error
    with trial as path:
        yield Path(path)


def on_disk(path: Path) -> tuple[dict[str, str], list[str]]:
    """Facts and hints about the file system that ``path`` is on."""
    from zkfence_receivers._sqlite._linux import kind_of

    kind = kind_of(str(path.resolve()))
    if kind is None:
        return {}, []
    hints = [f"{kind} is memory: everything in it is gone with the power"] if kind in ("tmpfs", "ramfs") else []
    return {"file system": kind}, hints
