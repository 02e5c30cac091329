"""Queue: a contender's wait for its turn in one counter path."""

from __future__ import annotations

from collections.abc import Sequence, Set
from enum import Enum, auto
from typing import Final, NamedTuple

from zkfence_receivers.words import Token

from .._errors import ForeignNode, MixedKinds, WouldDeadlock
from ._attempt import Attempt
from ._cache import LockFacts
from ._layout import (
    allows_handoff,
    contender_name,
    counter_path,
    epochs_in,
    load_watermark,
    sequence_of,
)
from ._operations import (
    Backoff,
    Check,
    Children,
    ConnectionLost,
    Deleted,
    Departure,
    Get,
    Listing,
    Multi,
    Node,
    NoNode,
    PastHolder,
    Read,
    SessionLost,
    SessionView,
    Steps,
    WaitChanged,
    read,
    read_many,
    send,
    unwrap,
)
from ._ordering import ContenderOrder
from ._release import guid_of

_MIN_LEASE_DIVISOR: Final = 3  # a grant starts with at least this share of the session timeout to live
_CROWD: Final = 16  # a listing of so many contenders costs less than to do without one


class Granted(NamedTuple):
    token: Token
    attempt: Attempt
    namespace_id: str
    slot: int | None = None


class StartOver(Exception):
    """The own node is gone, or what was remembered is not true any more: queue anew."""


class WouldBlock(Exception):
    """Somebody else has to leave first, and waiting is not wanted."""


class Segment(NamedTuple):
    """A part of the lock's whole line: those of one counter path whose numbers are lower than ``before``."""

    counter: str
    order: ContenderOrder
    before: int

    def last(self, limit: int, ignored: Set[str]) -> list[str]:
        """The paths of the last ones, up to so many; those with a prefix of ``beside`` do not count."""
        return [f"{self.counter}/{each.name}" for each in self.order.ahead(self.before, limit, ignored)]


class Front(Enum):
    """What is known of the contender right in front, while only the counter path's data and stat are looked at."""

    NAMED = auto()  # its name follows from its number: the one before ours, or what the last listing said
    GONE = auto()  # it is not there (any more): a watermark may say that nobody else is, else only a listing can
    UNKNOWN = auto()  # only a listing can tell


class Watched(NamedTuple):
    """A contender ahead. ``hands_off``: its deletion event can be acted on without a read."""

    czxid: int
    hands_off: bool


class Queue:
    """One contender in one counter path.

    A *look* is a listing of the counter path, or for an exclusive contender its data and stat alone, which stay small
    however many wait: an only child has nobody in front, a watermark says who is gone, and the predecessor's name is
    known.

    The own node is always seen *after* the look, and watched: so it was there at the look, and nobody who was in front
    then can come back.
    """

    def __init__(
        self,
        attempt: Attempt,
        session: SessionView,
        facts: LockFacts,
        number: int,
        *,
        wait: bool,
        ceiling: int,
    ) -> None:
        self._attempt = attempt
        self._session = session
        self._facts = facts
        self._number = number
        self._wait = wait
        self._ceiling = ceiling
        self._counter = attempt.counter
        self._front = Front.NAMED
        self._front_number = number - 1  # between it and the own number there is nobody
        self._older: Sequence[Segment] = ()  # where somebody stands
        self._watched: dict[str, Watched] = {}
        self._watched_on = attempt.connection
        self._length = 0  # of the queue at the last look
        self._is_next = False  # the last look showed that only one contender can block
        self._second = ""  # otherwise the one ahead of it, if any: its departure is the time to look again
        self._is_heir = False
        # A predecessor in this session reports its release directly.
        self._expects_handoff = attempt.kind.capacity == 1 and not facts.prediction.is_alone

    def run(self, first_look: Node | None) -> Steps[Granted]:
        """Wait until no contender blocks, and prove that the session is alive. ``first_look``: the read that followed
        the create.

        1. Presume that the predecessor has the previous number, and wait for it. If that is wrong, list the queue.
        2. Grant on a confirmed look, after which the own node still existed, or on a handoff (`_inherits`).

        Raises `StartOver`, `WouldWait`, `SessionLost`.
        """
        look: Node | Listing | None = first_look if self._facts.older_epochs_empty else None
        if self._attempt.runners and self._wait:
            yield from self._check_runners()
        is_confirmed = False
        while True:
            if look is None:
                look = yield from self._look()
                is_confirmed = True
            blockers = self._blockers_in(look)
            if blockers is None:
                self._front = Front.UNKNOWN
            elif not blockers:
                if is_confirmed:
                    return (yield from self._grant())
            elif self._wait:
                is_listed, look = isinstance(look, Listing), None  # a crowd that waits must not keep a listing each
                was_there = yield from self._wait_behind(blockers)
                if self._inherits:
                    return (yield from self._grant())
                if not was_there and not is_listed:
                    self._front = Front.UNKNOWN  # this look's watermark was not enough
            elif isinstance(look, Listing):
                raise WouldBlock
            else:
                self._front = Front.UNKNOWN  # who blocks is a guess
            look = None

    def _wait_behind(self, blockers: Sequence[str]) -> Steps[bool]:
        """Wait for a change, if those who block are all still there; tells whether they were."""
        self._is_heir = False
        are_there = yield from self._watch(blockers)
        if are_there:
            second = self._second if self._watched[blockers[-1]].hands_off else ""
            if not second or second in self._watched or self._length > _CROWD:  # otherwise the look is outdated
                yield from self._wait_for(blockers, second)
        self._front = Front.NAMED if blockers[-1] in self._watched else Front.GONE
        return are_there

    @property
    def _inherits(self) -> bool:
        """The only contender that blocked has left, and the own node was not deleted before it."""
        return self._is_heir and self._is_watched and self._facts.older_epochs_empty

    def _presumed(self, number: int) -> str:
        return f"{self._counter}/{contender_name(self._attempt.kind.prefix, number)}"

    # --- looking ------------------------------------------------------------------------------------------------

    @property
    def _is_watched(self) -> bool:
        return self._attempt.connection == self._session.connection

    def _look(self) -> Steps[Node | Listing]:
        """Look at the counter path, and at the own node behind it."""
        attempt, facts = self._attempt, self._facts
        self._older = () if facts.older_epochs_empty else (yield from self._in_older_epochs())
        lists = (
            not attempt.kind.is_exclusive
            or self._length <= _CROWD
            or not facts.older_epochs_empty
            or self._front is Front.UNKNOWN
        )
        reads: list[Read] = [Children(self._counter, shared=True) if lists else Get(self._counter)]
        connection = self._session.connection
        if not (self._is_watched and lists and facts.is_sealed(self._session)):
            reads.append(Get(attempt.path, watch=True))
        look, *own = yield from read(*reads)
        if isinstance(look, NoNode):
            raise StartOver
        unwrap(look)
        if own:
            self._check_own(own[0], connection)
        elif not facts.is_sealed(self._session):  # the own name in the listing may be another client's node
            return (yield from self._look())
        return look  # type: ignore[no-any-return]

    def _check_own(self, node: object, connection: int) -> None:
        """The own node was read, and is watched since."""
        if isinstance(node, NoNode) or unwrap(node).stat.czxid != self._attempt.czxid:
            raise StartOver  # gone, or somebody else's in a namespace that was made anew
        self._attempt.connection = connection

    def _in_older_epochs(self) -> Steps[Sequence[Segment]]:
        """Those who still stand in older epochs of the lock, the first one first."""
        lock = self._attempt.lock_path
        (found,) = yield from read(Children(lock))
        if isinstance(found, NoNode):
            raise StartOver
        epochs = [epoch for epoch in epochs_in(unwrap(found).names) if epoch < self._facts.epoch]
        counters = [counter_path(lock, epoch) for epoch in epochs]
        listings = yield from read_many([Children(counter, shared=True) for counter in counters])
        older = [
            Segment(counter, unwrap(listing).order, self._ceiling)
            for counter, listing in zip(counters, listings, strict=True)
            if not isinstance(listing, NoNode) and unwrap(listing).order.ahead(self._ceiling, 1)
        ]
        self._facts.older_epochs_empty = not older
        return older

    # --- deciding -----------------------------------------------------------------------------------------------

    def _blockers_in(self, look: Node | Listing) -> Sequence[str] | None:
        """The paths of those of whom one has to leave before it is our turn; without names, who is presumed to.
        ``None``: only a listing tells."""
        attempt = self._attempt
        kind = attempt.kind
        self._length = look.stat.numChildren
        if isinstance(look, Node):
            gone = load_watermark(look.data, look.stat.czxid)
            if self._length == 1 or gone >= self._front_number:
                return ()
            if self._front is not Front.NAMED or not kind.is_exclusive:
                return None
            front = self._presumed(self._front_number)
            # The other one of two children is the predecessor only if that is found after this look.
            self._is_next = gone == self._front_number - 1 or (self._length == 2 and front not in self._watched)
            self._second = "" if self._is_next else self._presumed(self._front_number - 1)
            return [front]
        self._front = Front.NAMED
        if not look.order.has(attempt.path.rpartition("/")[2], self._number):
            raise StartOver
        for predecessor in look.order.ahead(self._number, 1):
            self._front_number = predecessor.number
        ahead = (*self._older, Segment(self._counter, look.order, self._number))
        for stranger in _last(ahead, 1, kind.family):
            raise MixedKinds(attempt.lock_name, stranger)
        nearest = _last(ahead, kind.capacity + 1, kind.compatible)
        blockers = nearest[-kind.capacity :]
        self._is_next = len(nearest) == 1
        self._second = nearest[0] if kind.is_exclusive and len(nearest) == 2 else ""
        return blockers if len(blockers) == kind.capacity else ()

    def _watch(self, blockers: Sequence[str]) -> Steps[bool]:
        """Watch the own node and those who block. Tells whether they are all still there.

        With get and not exists: a node that is not there leaves no watch behind.
        """
        connection, own_watched = self._session.connection, self._is_watched
        if self._watched_on != connection:
            self._watched, self._watched_on = {}, connection
        seal = self._facts.namespace.seal if self._expects_handoff else None
        ahead = [*blockers, self._second] if seal and self._second else blockers
        paths = [path for path in ahead if path not in self._watched]
        reads = [Get(path, watch=True, under=seal) for path in paths]
        if not own_watched:
            reads.append(Get(self._attempt.path, watch=True))
        nodes = yield from read_many(reads)
        if not own_watched:
            self._check_own(nodes.pop(), connection)
        for path, node in zip(paths, nodes, strict=True):
            if isinstance(node, NoNode):
                continue
            owner = unwrap(node).stat.ephemeralOwner
            if not owner:
                raise ForeignNode(path)  # no contender: it would never leave
            # When the own session closes, all its nodes are deleted together.
            hands_off = seal is not None and owner != self._attempt.session_id and allows_handoff(node.data)
            self._watched[path] = Watched(node.stat.czxid, hands_off)
        return all(path in self._watched for path in blockers)

    def _check_runners(self) -> Steps[None]:
        """Raise `WouldDeadlock` if every holder is an enclosing `zkfence run`, which exits only after this program."""
        attempt, places = self._attempt, self._attempt.kind.capacity
        older = yield from self._in_older_epochs()
        (listing,) = yield from read(Children(self._counter, shared=True))
        if isinstance(listing, NoNode):
            raise StartOver
        ahead = (*older, Segment(self._counter, unwrap(listing).order, self._number))
        holders = _last(ahead, self._ceiling, frozenset())[:places]
        nodes = yield from read_many([Get(path) for path in holders])
        if sum(isinstance(node, Node) and guid_of(node.data) in attempt.runners for node in nodes) == places:
            token = Token.of(self._facts.epoch, sequence_of(holders[0])).dotted
            advice = "an enclosing `zkfence run` holds this lock, so do not acquire it again in the command"
            raise WouldDeadlock(attempt.lock_name, f"token {token}", advice)

    def _wait_for(self, blockers: Sequence[str], second: str) -> Steps[None]:
        """Wait for a change of a blocker, ``second``, the own node or the connection. Ignores other watches."""
        awaited = {"", self._attempt.path, second, *blockers}
        fired: Set[str | Departure] = yield WaitChanged()
        while fired and awaited.isdisjoint(fired):
            self._watched = {path: each for path, each in self._watched.items() if path not in fired}
            fired = yield WaitChanged()
        self._is_heir = len(blockers) == 1 and self._is_handed_over(blockers[0], fired)
        self._watched = {path: each for path, each in self._watched.items() if path not in fired}  # a watch fires once
        if self._attempt.path in fired:
            self._attempt.connection = None

    def _is_handed_over(self, path: str, fired: Set[str | Departure]) -> bool:
        """Whether the events prove that the blocker at ``path`` has left, and that it was the last one."""
        blocker, namespace = self._watched[path], self._facts.namespace
        if PastHolder(path, blocker.czxid, namespace.id) in fired:
            return True
        has_left = blocker.hands_off and Deleted(path, namespace.seal) in fired
        return has_left and self._is_next and self._facts.is_sealed(self._session)

    # --- being granted ------------------------------------------------------------------------------------------

    def _grant(self) -> Steps[Granted]:
        yield from self._prove()
        granted = grant(self._attempt, self._session, self._facts, self._number)
        if self._attempt.kind.is_exclusive and self._length > _CROWD:
            self._attempt.watermark = self._number
        return granted

    def _prove(self) -> Steps[None]:
        """See to it that a quorum write of this session is young enough to build a grant on.

        Reads prove nothing: a server that is cut off from its leader goes on answering them.
        """
        tries = 0
        while not is_proved(self._session):
            if tries:  # the process stood still: one write is not enough then, but some more in half a tick are
                yield Backoff(tries)
            tries += 1
            replies = yield from send(Multi((Check(self._attempt.path),)))
            (result,) = replies.results
            if isinstance(result, NoNode):
                raise StartOver
            if not isinstance(result, ConnectionLost):
                unwrap(result)


def grant(attempt: Attempt, session: SessionView, facts: LockFacts, number: int) -> Granted:
    """Once nobody blocks and the session is proved. Raises `SessionLost`."""
    if attempt.session_id != session.session_id:
        raise SessionLost  # a server that lags may still show the node
    attempt.facts = facts
    return Granted(Token.of(facts.epoch, number), attempt, facts.namespace.id)


def is_proved(session: SessionView) -> bool:
    """A quorum write of this session is young enough to build a grant on."""
    return session.remaining() >= session.session_timeout / _MIN_LEASE_DIVISOR


def _last(order: Sequence[Segment], limit: int, ignored: Set[str]) -> Sequence[str]:
    """The paths of the last ones in all of the line, the first one first: see `Stretch.last`."""
    found: list[str] = []
    for segment in reversed(order):
        found[:0] = segment.last(limit - len(found), ignored)
    return found
