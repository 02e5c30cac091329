"""Queue: a contender's wait for its turn in one counter path."""

from __future__ import annotations

from collections.abc import Sequence, Set
from enum import Enum, auto
from typing import Final, NamedTuple

from zkfence_receivers.words import Token

from .._errors import ForeignNode, MixedKinds, WouldDeadlock
from ._attempt import Attempt, LockMemory
from ._layout import (
    contender_name,
    counter_path,
    epochs_in,
    load_namespace_id,
    load_watermark,
    sequence_of,
)
from ._line import Line
from ._operations import (
    Backoff,
    Check,
    Children,
    ConnectionLost,
    Created,
    Exists,
    Get,
    Listing,
    Multi,
    Node,
    NoNode,
    PastHolder,
    Read,
    Seal,
    SessionLost,
    SessionView,
    Steps,
    WaitChanged,
    read,
    read_many,
    send,
    unwrap,
)
from ._release import guid_of

_PROOF_SHARE: Final = 3  # a grant starts with at least this share of the session timeout to live
_CROWD: Final = 16  # a listing of so many contenders costs less than to do without one


class Granted(NamedTuple):
    token: Token
    attempt: Attempt
    namespace_id: str
    slot: int | None = None


class StartOver(Exception):
    """The own node is gone, or what was remembered is not true any more: queue anew."""


class WouldWait(Exception):
    """Somebody else has to leave first, and waiting is not wanted."""


class Stretch(NamedTuple):
    """A part of the lock's whole line: those of one counter path whose numbers are lower than ``before``."""

    counter: str
    line: Line
    before: int

    def last(self, most: int, beside: Set[str]) -> list[str]:
        """The paths of the last ones, up to so many; those with a prefix of ``beside`` do not count."""
        return [f"{self.counter}/{each.name}" for each in self.line.ahead(self.before, most, beside)]


class Front(Enum):
    """What is known of the contender right in front, while only the counter path's data and stat are looked at."""

    NAMED = auto()  # its name follows from its number: the one before ours, or what the last listing said
    GONE = auto()  # it is not there (any more): a watermark may say that nobody else is, else only a listing can
    UNKNOWN = auto()  # only a listing can tell


class Queue:
    """One contender in one counter path. ``ahead``: who was seen right in front, and is watched as the own node is.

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
        memory: LockMemory,
        number: int,
        *,
        ahead: Created | None = None,
        wait: bool,
        ceiling: int,
    ) -> None:
        self._attempt = attempt
        self._session = session
        self.memory = memory
        self._number = number
        self._wait = wait
        self._ceiling = ceiling
        self._counter = attempt.counter
        self._front = Front.NAMED
        self._front_number = number - 1  # between it and the own number there is nobody
        self._older: Sequence[Stretch] = ()  # where somebody stands
        # Of those in front, with their creation ids; on the connection with this number.
        self._watched = {} if ahead is None else {ahead.path: ahead.stat.czxid}
        self._watched_on = attempt.connection
        self._is_heir = False

    def run(self, first_look: Node | None) -> Steps[Granted]:
        """Wait until nobody blocks, and prove that the session is alive. ``first_look``: what was seen behind the
        create.

        1. Guess who is right in front, the contender with the number before ours, and wait for it to leave. If it had
           the lock, in this very session, that is all.
        2. Where the guess is wrong, or others may stand further in front, list the counter path.
        3. Be granted only on a confirmed look: one after which the own node was still there, and watched.

        Raises `StartOver`, `WouldWait`, `SessionLost`.
        """
        look: Node | Listing | None = first_look if self.memory.older_epochs_empty else None
        if first_look is None and self._wait and self.memory.expects_company(self._attempt.kind):
            yield from self._wait_behind([self._presumed()])
            if self._inherits:
                return (yield from self._grant())
        is_confirmed = self._is_watched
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
                raise WouldWait
            else:
                self._front = Front.UNKNOWN  # who blocks is a guess
            look = None

    def _wait_behind(self, blockers: Sequence[str]) -> Steps[bool]:
        """Wait for a change, if those who block are all still there; tells whether they were."""
        self._is_heir = False
        are_there = yield from self._watch(blockers)
        self._front = Front.GONE
        if are_there:
            yield from self._wait_for(blockers)
        return are_there

    @property
    def _inherits(self) -> bool:
        """The only one who blocked had the lock, in this very session: whoever had stood in front of it was gone by
        then. So there is no need to look."""
        return self._is_heir and self._is_watched and self.memory.older_epochs_empty

    def _presumed(self) -> str:
        """The predecessor's path, if nobody is between."""
        return f"{self._counter}/{contender_name(self._attempt.kind.prefix, self._front_number)}"

    # --- looking ------------------------------------------------------------------------------------------------

    @property
    def _is_watched(self) -> bool:
        return self._attempt.connection == self._session.connection

    def _look(self) -> Steps[Node | Listing]:
        """Look at the counter path, and at the own node behind it."""
        attempt, memory = self._attempt, self.memory
        self._older = () if memory.older_epochs_empty else (yield from self._in_older_epochs())
        lists = (  # whoever was alone need not, and a crowd would be long
            not attempt.kind.last
            or (memory.contenders_seen <= _CROWD and memory.contenders_seen != 1)
            or not memory.older_epochs_empty
            or self._front is Front.UNKNOWN
        )
        reads: list[Read] = [Children(self._counter, shared=True) if lists else Get(self._counter)]
        connection = self._session.connection
        watched = self._is_watched
        if not watched:
            reads.append(Get(attempt.path, watch=True))
        elif not lists:
            reads.append(Exists(attempt.path))
        look, *own = yield from read(*reads)
        if isinstance(look, NoNode):
            raise StartOver
        if memory.czxid and unwrap(look).stat.czxid != memory.czxid:
            # Made anew, before the own node was or after: look at both again, and forget what was known of the old one.
            self.memory = LockMemory(memory.epoch, attempt.session_id)
            attempt.connection = None
            return (yield from self._look())
        if not memory.czxid:
            yield from self._learn(unwrap(look))
        if not watched:
            self._check_own(own[0], connection)
        elif not lists and isinstance(own[0], NoNode):
            raise StartOver
        return look  # type: ignore[no-any-return]

    def _learn(self, look: Node | Listing) -> Steps[None]:
        """Remember this counter path, and the namespace that it is in."""
        memory, session = self.memory, self._session
        layout = self._attempt.layout
        seal = session.seals.get(layout.namespace)
        if seal is not None and session.is_unbroken(seal):
            (namespace,) = yield from read(Get(layout.namespace))
        else:
            seal = Seal(layout.namespace)
            (namespace,) = yield from read(Get(layout.namespace, seal=seal))
            session.seals[layout.namespace] = seal
        if isinstance(namespace, NoNode) or unwrap(namespace).stat.czxid > look.stat.czxid:
            raise StartOver  # made anew since the counter path was read
        memory.namespace_id = load_namespace_id(layout.namespace, unwrap(namespace).data)
        memory.czxid, memory.seal = look.stat.czxid, seal

    def _check_own(self, node: object, connection: int) -> None:
        """The own node was read, and is watched since."""
        if isinstance(node, NoNode) or unwrap(node).stat.czxid != self._attempt.czxid:
            raise StartOver  # gone, or somebody else's in a namespace that was made anew
        self._attempt.connection = connection

    def _in_older_epochs(self) -> Steps[Sequence[Stretch]]:
        """Those who still stand in older epochs of the lock, the first one first."""
        lock = self._attempt.lock_path
        (found,) = yield from read(Children(lock))
        if isinstance(found, NoNode):
            raise StartOver
        epochs = [epoch for epoch in epochs_in(unwrap(found).names) if epoch < self.memory.epoch]
        counters = [counter_path(lock, epoch) for epoch in epochs]
        listings = yield from read_many([Children(counter, shared=True) for counter in counters])
        older = [
            Stretch(counter, unwrap(listing).line, self._ceiling)
            for counter, listing in zip(counters, listings, strict=True)
            if not isinstance(listing, NoNode) and unwrap(listing).line.ahead(self._ceiling, 1)
        ]
        self.memory.older_epochs_empty = not older
        return older

    # --- deciding -----------------------------------------------------------------------------------------------

    def _blockers_in(self, look: Node | Listing) -> Sequence[str] | None:
        """The paths of those of whom one has to leave before it is our turn; without names, who is presumed to.
        ``None``: only a listing tells."""
        attempt, memory = self._attempt, self.memory
        kind = attempt.kind
        memory.contenders_seen = look.stat.numChildren  # and may be another number at once: threads share the memory
        if isinstance(look, Node):
            if look.stat.numChildren == 1 or load_watermark(look.data) >= self._front_number:
                return ()
            if self._front is not Front.NAMED or not kind.last:
                return None
            return [self._presumed()]
        self._front = Front.NAMED
        if not look.line.has(attempt.path.rpartition("/")[2], self._number):
            raise StartOver
        for predecessor in look.line.ahead(self._number, 1):
            self._front_number = predecessor.number
        ahead = (*self._older, Stretch(self._counter, look.line, self._number))
        for stranger in _last(ahead, 1, kind.family):
            raise MixedKinds(attempt.lock_name, stranger)
        blockers = _last(ahead, kind.places, kind.beside)
        return blockers if len(blockers) == kind.places else ()

    def _watch(self, blockers: Sequence[str]) -> Steps[bool]:
        """Watch the own node and those who block. Tells whether they are all still there.

        With get and not exists: a node that is not there leaves no watch behind.
        """
        connection, own_watched = self._session.connection, self._is_watched
        if self._watched_on != connection:
            self._watched, self._watched_on = {}, connection
        paths = [path for path in blockers if path not in self._watched]
        reads = [Get(path, watch=True) for path in paths]
        if not own_watched:
            reads.append(Get(self._attempt.path, watch=True))
        nodes = yield from read_many(reads)
        if not own_watched:
            self._check_own(nodes.pop(), connection)
        there = {}
        for path, node in zip(paths, nodes, strict=True):
            if not isinstance(node, NoNode):
                if not unwrap(node).stat.ephemeralOwner:
                    raise ForeignNode(path)  # no contender: it would never leave
                runner = self._attempt.runner
                if runner and self._attempt.kind.places == 1 and guid_of(unwrap(node).data) == runner:
                    raise self._waits_for_itself(path)
                there[path] = unwrap(node).stat.czxid
        self._watched.update(there)
        return len(there) == len(paths)

    def _waits_for_itself(self, path: str) -> WouldDeadlock:
        """Who blocks ends after this program."""
        token = Token.of(self.memory.epoch, sequence_of(path)).dotted
        advice = "take the lock in one of the two, the program or `zkfence run`"
        return WouldDeadlock(self._attempt.lock_name, f"token {token}, by `zkfence run`,", advice)

    def _wait_for(self, blockers: Sequence[str]) -> Steps[None]:
        """Wait for a change of a blocker, the own node or the connection.

        A wrong guess of the own node's name has left a watch too: a crowd that arrives at once guesses the same name,
        and all of it would look when that one node goes.
        """
        awaited = {"", self._attempt.path, *blockers}
        fired: Set[str | PastHolder] = yield WaitChanged()
        while fired and awaited.isdisjoint(fired):
            self._watched = {path: czxid for path, czxid in self._watched.items() if path not in fired}
            fired = yield WaitChanged()
        for path in self._watched.keys() & fired:  # a watch fires once
            past_holder = PastHolder(path, self._watched.pop(path), self.memory.namespace_id)
            self._is_heir = blockers == [path] and past_holder in fired
        if self._attempt.path in fired:
            self._attempt.connection = None

    # --- being granted ------------------------------------------------------------------------------------------

    def _grant(self) -> Steps[Granted]:
        yield from self._prove()
        return grant(self._attempt, self._session, self.memory, self._number)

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


def grant(attempt: Attempt, session: SessionView, memory: LockMemory, number: int) -> Granted:
    """Once nobody blocks and the session is proved. Raises `SessionLost`."""
    if attempt.session_id != session.session_id:
        raise SessionLost  # a server that lags may still show the node
    attempt.memory = memory
    if attempt.kind.last and memory.contenders_seen > _CROWD:
        attempt.watermark = number
    return Granted(Token.of(memory.epoch, number), attempt, memory.namespace_id)


def is_proved(session: SessionView) -> bool:
    """A quorum write of this session is young enough to build a grant on."""
    return session.remaining() >= session.session_timeout / _PROOF_SHARE


def _last(line: Sequence[Stretch], most: int, beside: Set[str]) -> Sequence[str]:
    """The paths of the last ones in all of the line, the first one first: see `Stretch.last`."""
    found: list[str] = []
    for stretch in reversed(line):
        found[:0] = stretch.last(most - len(found), beside)
    return found
