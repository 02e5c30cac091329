"""The ZooKeeper requests and waits that a protocol step can yield, and their results and failures."""

from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple, Protocol, cast

from ._cache import Cache
from ._ordering import ContenderOrder, order_of
from ._seal import Seal as Seal


class Stat(Protocol):
    """The part of ZooKeeper's stat that the protocol uses, under ZooKeeper's own names."""

    @property
    def czxid(self) -> int: ...
    @property
    def ctime(self) -> int: ...  # Unix time in milliseconds, by the leader's clock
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


# These are named tuples because each acquisition creates several, and a frozen dataclass is three times slower.


class Node(NamedTuple):
    data: bytes
    stat: Stat


class Listing:
    """The unsorted names of a node's children, and the node's stat. Several waiters may share one instance."""

    __match_args__ = ("names", "stat")
    __slots__ = ("_order", "names", "stat")

    def __init__(self, names: Sequence[str], stat: Stat) -> None:
        self.names = names
        self.stat = stat
        self._order: ContenderOrder | None = None

    @property
    def order(self) -> ContenderOrder:
        """The contenders among the children, sorted on first access."""
        if self._order is None:
            self._order = order_of(tuple(self.names))
        return self._order


class Created(NamedTuple):
    path: str
    stat: Stat


# --- operations -------------------------------------------------------------------------------------------------


class Get(NamedTuple):
    """Read a node, returning a `Node`. With ``watch``, the node's next change wakes `WaitChanged`."""

    path: str
    watch: bool = False
    seal: Seal | None = None
    # Requires ``watch``. If the node is deleted, `WaitChanged` also returns a `Deleted` that carries ``deletion_seal``.
    # While that seal (a watch on the namespace node) has not fired, the waiter knows that the event concerns the
    # current namespace, not an earlier one with the same paths.
    deletion_seal: Seal | None = None


class GetAcl(NamedTuple):
    """Read a node's ACL entries, which are opaque to the protocol."""

    path: str


class Exists(NamedTuple):
    """Read a node's `Stat`. Fails with `NoNode` if the node does not exist."""

    path: str


class Children(NamedTuple):
    """List a node's children, returning a `Listing`. If ``shared`` is true, an identical request in flight may be
    reused. That is safe because its response reflects everything that the session has observed so far.
    """

    path: str
    shared: bool = False


class Create(NamedTuple):
    """Create a node, returning `Created` (``None`` inside a `Multi`)."""

    path: str
    data: bytes = b""
    contender: bool = False  # ephemeral and sequential
    ephemeral: bool = False  # ephemeral but not sequential; only inside a `Multi`
    container: bool = False  # deleted by the server some time after its last child; only inside a `Multi`


class Delete(NamedTuple):
    path: str


class SetData(NamedTuple):
    path: str
    data: bytes
    version: int = -1  # -1 matches any version


class Check(NamedTuple):
    """Assert inside a `Multi` that the node exists and has this version."""

    path: str
    version: int = -1  # -1 matches any version


class Multi(NamedTuple):
    """An atomic transaction. It is a quorum write even if it contains only checks."""

    operations: tuple[Create | Delete | SetData | Check, ...]


class Sync(NamedTuple):
    """Make later reads on the same connection at least as recent as the leader's state at the time of the sync."""

    path: str


Read = Get | GetAcl | Exists | Children | Sync
Write = Create | Delete | Multi
Operation = Read | Write


# --- failures ---------------------------------------------------------------------------------------------------


class Failure(Exception):
    """Base class for ZooKeeper errors and connection failures that are returned in place of a result."""


class NoNode(Failure):
    """The node, or the parent of a node to create, does not exist. In a `Multi`, ``index`` is the failed operation."""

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
    """The request got no response, but may have been applied. Reported after reconnecting, so retries need no delay."""


class Throttled(ConnectionLost):
    """The server was overloaded and did not execute the request. The next request is delayed briefly."""


class SessionLost(Failure):
    """The session has expired or was closed, which deletes all its ephemeral nodes."""


# --- effects that a step yields ---------------------------------------------------------------------------------


class PastHolder(NamedTuple):
    """A former exclusive holder's node. Its release implies that all earlier contenders have left too."""

    path: str
    czxid: int
    namespace_id: str


class Deleted(NamedTuple):
    """A deletion event from a watch that was set after ``seal``. The path is not reused while the seal is intact."""

    path: str
    seal: Seal


Departure = PastHolder | Deleted


class Batch(NamedTuple):
    """Operations that are pipelined and executed in order, returning `Replies`. A failure does not stop later ones.

    ``leaving`` is set if the batch only deletes a holder's node that a waiter in the same session is watching. The
    waiter is then woken by the response instead of the watch event, and its `WaitChanged` returns the `PastHolder`.
    """

    operations: tuple[Operation, ...]
    leaving: PastHolder | None = None


class Replies(NamedTuple):
    """The results of a `Batch`, with a `Failure` or `LockError` in place of each failed operation's result.

    ``sent_at`` is the clock time in seconds just before the first operation was sent.
    """

    sent_at: float
    results: tuple[Any, ...]


class WaitConnected(NamedTuple):
    """Wait until the client has a read-write connection."""


class WaitChanged(NamedTuple):
    """Wait until a watched node or the connection changes. May wake spuriously, so the step must check again.

    Returns the paths whose watches fired since the last wait, plus a `Departure` for each one whose cause is known.
    """


class Backoff(NamedTuple):
    """Sleep for a short random time that grows with ``attempt`` (0, 1, 2 …), so that competing clients spread out."""

    attempt: int


Effect = Batch | WaitConnected | WaitChanged | Backoff

WATCH_DELAY: Final = 0.05  # seconds after which a grant's node gets a watch
BATCH: Final = 100  # requests per batch; kazoo's queue stalls at about 270 while disconnected

type Steps[T] = Generator[Effect, Any, T]
"""A protocol step: a generator that yields effects, receives their results and returns a ``T``."""


def send(*operations: Operation, leaving: PastHolder | None = None) -> Steps[Replies]:
    return cast(Replies, (yield Batch(operations, leaving)))


def pace(tries: int) -> Steps[None]:
    """Back off before attempt number ``tries`` of a retry loop, counting from 1.

    Backoff begins with the third attempt. The second starts immediately, because losing one race against another client
    is routine.
    """
    if tries > 2:
        yield Backoff(tries - 1)


def version_after(version: int, changes: int) -> int:
    """Return a node's ``version`` after ``changes`` more writes. Versions wrap around like a Java int."""
    return (version + changes + 2**31) % 2**32 - 2**31


def creations(batch: Batch) -> list[Create]:
    return [
        part
        for operation in batch.operations
        for part in (operation.operations if isinstance(operation, Multi) else (operation,))
        if isinstance(part, Create)
    ]


def unwrap(result: object) -> Any:
    if isinstance(result, Exception):
        raise result
    return result


def send_one(operation: Operation, leaving: PastHolder | None = None) -> Steps[Any]:
    """Send a single operation and return its result, or raise its failure."""
    replies = yield from send(operation, leaving=leaving)
    return unwrap(replies.results[0])


def read(*operations: Read) -> Steps[tuple[Any, ...]]:
    """Send a batch of reads, retrying after a connection loss. Raises `SessionLost`.

    Other failures are returned in place of their results.
    """
    done: tuple[Any, ...] = ()
    while True:
        replies = yield from send(*operations[len(done) :])
        for index, result in enumerate(replies.results):
            if isinstance(result, SessionLost):
                raise SessionLost
            if isinstance(result, ConnectionLost):
                # Keep partial results if throttled, since a busy server may never complete the whole batch.
                done = done + replies.results[:index] if isinstance(result, Throttled) else ()
                break
        else:
            return done + replies.results


def read_many(operations: Sequence[Read]) -> Steps[list[Any]]:
    """Like `read`, but split any number of operations into batches."""
    results: list[Any] = []
    for start in range(0, len(operations), BATCH):
        results += yield from read(*operations[start : start + BATCH])
    return results


class SessionView(Protocol):
    """The session state that a protocol step can access without I/O."""

    @property
    def session_id(self) -> int | None:
        """The session id, also while disconnected. It is ``None`` between an expiry and the next session."""

    @property
    def connection(self) -> int:
        """A number that changes on every connection loss, which invalidates all watches."""

    def is_awaited(self, path: str) -> bool:
        """Return whether a waiter in this session is watching the node."""

    @property
    def cache(self) -> Cache: ...

    def is_unbroken(self, seal: Seal) -> bool:
        """Return whether the watch ``seal`` is set on the current connection and has not fired."""

    @property
    def session_timeout(self) -> float:
        """The session timeout in seconds."""

    def remaining(self) -> float:
        """Return the seconds for which acknowledged writes guarantee that the session stays alive."""
