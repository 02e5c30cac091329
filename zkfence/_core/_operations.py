"""What a protocol step may ask for, and what it gets."""

from __future__ import annotations

from collections.abc import Generator, MutableMapping, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeVar, cast

from ._cache import Cache
from ._line import Line
from ._seal import Seal as Seal


class Stat(Protocol):
    """The part of ZooKeeper's stat that the protocol uses, under ZooKeeper's own names."""

    @property
    def czxid(self) -> int: ...
    @property
    def ctime(self) -> int: ...  # milliseconds since 1970, by the clock of the leader
    @property
    def mzxid(self) -> int: ...
    @property
    def mtime(self) -> int: ...
    @property
    def version(self) -> int: ...
    @property
    def cversion(self) -> int: ...
    @property
    def ephemeralOwner(self) -> int: ...  # noqa: N802
    @property
    def numChildren(self) -> int: ...  # noqa: N802
    @property
    def pzxid(self) -> int: ...


# Tuples, because they are made several times per acquisition, and a frozen dataclass takes three times as long.


class Node(NamedTuple):
    """A node's data and stat."""

    data: bytes
    stat: Stat


class Listing:
    """The names of a node's children, in no order, and the node's own stat. Several may share one."""

    __match_args__ = ("names", "stat")
    __slots__ = ("_line", "names", "stat")

    def __init__(self, names: Sequence[str], stat: Stat) -> None:
        self.names = names
        self.stat = stat
        self._line: Line | None = None

    @property
    def line(self) -> Line:
        """The children of a counter path in their order."""
        if self._line is None:
            self._line = Line(self.names)
        return self._line


class Created(NamedTuple):
    """The full path that ZooKeeper gave to a new node, and its stat."""

    path: str
    stat: Stat


# --- operations -------------------------------------------------------------------------------------------------


class Get(NamedTuple):
    """Answered with a `Node`. With ``watch``, the next change of the node ends a `WaitChanged`."""

    path: str
    watch: bool = False
    seal: Seal | None = None
    under: Seal | None = None  # with ``watch``: report a deletion as `Deleted`, with this seal


class GetAcl(NamedTuple):
    """Returns the node's ACL entries, which are opaque to the protocol."""

    path: str


class Exists(NamedTuple):
    """Answered with a `Stat`, or `NoNode`."""

    path: str


class Children(NamedTuple):
    """Answered with a `Listing`. With ``shared``, one that another of the session has asked for will do, if its answer
    is still to come: then it shows whatever the session has been told of by now."""

    path: str
    shared: bool = False


class Create(NamedTuple):
    """Answered with `Created` (``None`` inside a `Multi`)."""

    path: str
    data: bytes = b""
    contender: bool = False  # ephemeral and sequential
    ephemeral: bool = False  # with the very name that it is given; inside a `Multi`
    container: bool = False  # the server deletes it some time after its last child; inside a `Multi`


class Delete(NamedTuple):
    path: str


class SetData(NamedTuple):
    path: str
    data: bytes
    version: int = -1  # any


class Check(NamedTuple):
    """Inside a `Multi`: the node exists, and has this version."""

    path: str
    version: int = -1  # any


class Multi(NamedTuple):
    """All or nothing; a quorum write even where it only checks."""

    operations: tuple[Create | Delete | SetData | Check, ...]


class Sync(NamedTuple):
    """What is read behind it on the same connection is at least as new as the leader was when it answered."""

    path: str


Read = Get | GetAcl | Exists | Children | Sync
Write = Create | Delete | Multi
Operation = Read | Write


# --- failures ---------------------------------------------------------------------------------------------------


class Failure(Exception):
    """What ZooKeeper, or the loss of it, answered instead of a result."""


class NoNode(Failure):
    """The node, or the parent of a node to be created, is not there. In a `Multi`, ``index`` tells which operation."""

    def __init__(self, index: int = 0) -> None:
        super().__init__(index)
        self.index = index


class NodeExists(Failure):
    pass


class BadVersion(Failure):
    pass


class NotEmpty(Failure):
    pass


class ConnectionLost(Failure):
    """No answer: a write may or may not have been applied. Answered only once there is a connection again, so that
    asking again at once is all right."""


class Throttled(ConnectionLost):
    """The server had too much to do: it has certainly not done this. What is sent next waits for a moment."""


class SessionLost(Failure):
    """The session is over, and so is every ephemeral node of it."""


# --- what a step yields -----------------------------------------------------------------------------------------


class PastHolder(NamedTuple):
    """Who has held a lock alone: when it was granted, nobody was in front any more."""

    path: str
    czxid: int
    namespace_id: str


class Deleted(NamedTuple):
    """A deletion event from a watch that was set after ``seal``. While that is unbroken, the path is unambiguous."""

    path: str
    seal: Seal


Departure = PastHolder | Deleted


class Batch(NamedTuple):
    """Operations sent back to back, without waiting for each other's answer. ZooKeeper keeps their order.

    Answered with `Replies`. A failed operation does not stop the later ones.

    ``leaving``: the one operation deletes the node of this holder, and somebody of the same session waits for that. Who
    waits is told by the answer then, and not by the watch, which fires before it: `WaitChanged` ends with the holder.
    """

    operations: tuple[Operation, ...]
    leaving: PastHolder | None = None


class Replies(NamedTuple):
    """``sent_at``: the clock (seconds) just before the first operation left. A failure stands in its result's place,
    and so does the `LockError` for an answer that no step can handle."""

    sent_at: float
    results: tuple[Any, ...]


class WaitConnected(NamedTuple):
    """Wait until there is a connection that can write."""


class WaitChanged(NamedTuple):
    """Wait until a watched node changes or the connection does. Answered with the paths of the nodes whose watches
    have fired, and with a `Departure` for each one whose cause is known. Whatever came before is in the
    same answer. May end early: look again."""


class Backoff(NamedTuple):
    """Pause for a short random time that grows with ``attempt`` (0, 1, 2 …), so that rivals do not meet again."""

    attempt: int


Effect = Batch | WaitConnected | WaitChanged | Backoff

MOMENT: Final = 0.05  # seconds; the node of a longer grant is watched
BATCH: Final = 100  # requests at a time; kazoo's queue stalls above some 270 while the connection is away

T = TypeVar("T")
Steps = Generator[Effect, Any, T]
"""A protocol step: yields effects, is sent their answers, returns a ``T``."""


def send(*operations: Operation, leaving: PastHolder | None = None) -> Steps[Replies]:
    """One `Batch`, and its answers."""
    return cast(Replies, (yield Batch(operations, leaving)))


def creates_persistent(batch: Batch) -> bool:
    """Whether the batch creates a node that outlives the session."""
    return any(
        isinstance(part, Create) and not (part.contender or part.ephemeral)
        for operation in batch.operations
        for part in (operation.operations if isinstance(operation, Multi) else (operation,))
    )


def unwrap(result: object) -> Any:
    """A result as it is; a failure, or an error that no step can handle, raised."""
    if isinstance(result, Exception):
        raise result
    return result


def ask(operation: Operation, leaving: PastHolder | None = None) -> Steps[Any]:
    """A batch of one: its result, or its failure raised."""
    replies = yield from send(operation, leaving=leaving)
    return unwrap(replies.results[0])


def read(*operations: Read) -> Steps[tuple[Any, ...]]:
    """A batch of reads, sent again until none is lost with a connection. Other failures stand in their places.

    Raises `SessionLost`.
    """
    answered: tuple[Any, ...] = ()
    while True:
        replies = yield from send(*operations[len(answered) :])
        for index, result in enumerate(replies.results):
            if isinstance(result, SessionLost):
                raise SessionLost
            if isinstance(result, ConnectionLost):
                # A busy server may never do all in one go. What is read later is only newer, as in any batch.
                answered = answered + replies.results[:index] if isinstance(result, Throttled) else ()
                break
        else:
            return answered + replies.results


def read_many(operations: Sequence[Read]) -> Steps[list[Any]]:
    """`read` for any number of operations, in several batches."""
    results: list[Any] = []
    for start in range(0, len(operations), BATCH):
        results += yield from read(*operations[start : start + BATCH])
    return results


class SessionView(Protocol):
    """What a protocol step may know of its session without asking ZooKeeper."""

    @property
    def session_id(self) -> int | None:
        """The id of the session, while disconnected too; ``None`` once it is lost, until there is a new one."""

    @property
    def connection(self) -> int:
        """A number that changes whenever the connection is lost: watches do not survive that."""

    def is_awaited(self, path: str) -> bool:
        """Somebody of this very session waits for a change of this node."""

    @property
    def cache(self) -> Cache: ...

    def is_unbroken(self, seal: Seal) -> bool:
        """The seal is on its node, on the present connection."""

    @property
    def session_timeout(self) -> float:
        """Seconds."""

    @property
    def epoch_versions(self) -> MutableMapping[str, int]:
        """For each ``/epoch`` its version after all that this session has sent; a guess."""

    def remaining(self) -> float:
        """Seconds for which the session surely lives, as far as its acknowledged writes prove it."""
