"""Attempt: one contender, from its first request to its grant or its leaving."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from ._cache import LockFacts
from ._kinds import EXCLUSIVE, Kind
from ._layout import DIGITS, Layout, counter_path
from ._operations import Created, SessionView


class State(Enum):
    """How much of an attempt may be in ZooKeeper."""

    IDLE = auto()  # nothing
    CREATING = auto()  # a node may exist: a create was sent and its answer is not known
    QUEUED = auto()  # exactly the node ``path``


class NodeQuota(Protocol):
    """Where the room is reserved that the attempt's node takes in its session."""

    def cancel(self, node: Attempt) -> None: ...


@dataclass(slots=True)
class Attempt:
    """What has to be known to leave without a trace, wherever the attempt is interrupted."""

    layout: Layout
    lock_name: str
    guid: str
    data: bytes  # the contender's node
    kind: Kind = EXCLUSIVE
    reserve: Callable[[Attempt, int], None] | None = None  # room for a path of so many bytes; raises if there is none
    lock_path: str = ""
    state: State = State.IDLE
    epoch: int = 0  # in whose counter path a node may exist
    path: str = ""
    czxid: int = 0  # tells the own node from one at the same path, in a namespace that was made anew
    session_id: int = 0
    connection: int | None = None  # the node is watched, as long as the connection is this one
    lost_creates: bool = False  # a lost create may still be applied late: a second node
    facts: LockFacts | None = None  # once it is granted: what was known of the lock then
    marker: str = ""  # the path of a marker that may exist: see `_shared_epoch`
    watermark: int | None = None  # to be left behind: every contender up to this one is gone
    quota: NodeQuota | None = None
    reserved: int = 0
    runners: Sequence[str] = ()  # the GUIDs of the enclosing `zkfence run` commands that hold a lock of this name
    may_write: Callable[[], bool] | None = None  # whether the client is known to have WRITE permission on its new nodes
    temporary: bool = False  # it creates the lock's node and counter path as containers

    def __post_init__(self) -> None:
        self.lock_path = self.lock_path or self.layout.lock(self.lock_name)

    @property
    def counter(self) -> str:
        """The counter path in which a node may exist."""
        return counter_path(self.lock_path, self.epoch)

    @property
    def nothing_left(self) -> bool:
        return self.state is State.IDLE and not (self.lost_creates or self.reserved or self.marker)

    def reserve_room(self, epoch: int) -> None:
        if self.reserve is not None and not self.reserved:
            self.reserve(self, len(f"{counter_path(self.lock_path, epoch)}/{self.kind.prefix}".encode()) + DIGITS)

    def creating(self, epoch: int) -> None:
        self.epoch, self.path = epoch, ""
        self.reserve_room(epoch)
        self.state = State.CREATING

    def is_surely_own(self, session: SessionView) -> bool:
        """What is at its path can be no other node than the own one."""
        return self.connection == session.connection or (self.facts is not None and self.facts.is_sealed(session))

    def queued(self, created: Created, session_id: int | None) -> None:
        """``session_id``: the present one, which should be the node's: one number for all who hold."""
        owner = created.stat.ephemeralOwner
        self.czxid, self.connection = created.stat.czxid, None
        self.session_id = session_id if session_id == owner else owner
        self.state, self.path = State.QUEUED, created.path  # last: who is interrupted before looks for the node

    def granted(self) -> None:
        """There may be many thousands of these from now on: let go of what only an acquisition needs."""
        self.data, self.reserve, self.may_write = b"", None, None

    def gone(self) -> None:
        """Its node is not there any more. A lost create may still come, as long as the session lives."""
        self.state, self.path, self.watermark, self.facts = State.IDLE, "", None, None
        if self.quota is not None:
            self.quota.cancel(self)

    def session_lost(self) -> None:
        """The session took every node of the attempt with it."""
        self.gone()
        self.lost_creates, self.marker = False, ""
