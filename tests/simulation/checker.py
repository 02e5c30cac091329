"""Checks the invariants of docs/internals/protocol.md against the leader's state and the store's disk.

Workers have access to neither.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from zkfence._core._attempt import Attempt
from zkfence._core._layout import (
    allows_handoff,
    contenders_in,
    counter_path,
    epochs_in,
    load_identity,
    parse_node_name,
)
from zkfence._core._queue import Granted
from zkfence_receivers._request import Request
from zkfence_receivers.words import CLAIMS, Action, Mark, MarkCorrupt, StaleToken, Token, WrongNamespace, digest_of

from .zookeeper import Leader, Tree

if TYPE_CHECKING:
    from .store import Record


class Violation(AssertionError):
    """An invariant was violated."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


@dataclass(eq=False)
class Holding:
    """A grant that its worker has not released yet."""

    worker: str
    granted: Granted
    attempts: Sequence[Attempt]
    nodes: Sequence[tuple[str, int]]  # (path, czxid), copied because attempts reset them


class Loss(NamedTuple):
    """The id and the last epoch of a lost namespace, and its last transaction."""

    id: str
    epoch: int
    zxid: int


def is_blocked(tree: Tree, attempt: Attempt, number: int, ceiling: int, gone: Sequence[str] = ()) -> bool:
    """Return whether earlier contenders block this attempt, according to the documented rules."""
    lock = attempt.lock_path
    ahead = 0
    for epoch in epochs_in(tree[lock].children):
        if epoch > attempt.epoch:
            break
        before = number if epoch == attempt.epoch else ceiling
        for each in contenders_in(tree[counter_path(lock, epoch)].children):
            if gone and f"{counter_path(lock, epoch)}/{each.name}" in gone:
                continue
            if 0 <= each.number < before and not (attempt.kind.prefix == each.prefix == "r-"):
                ahead += attempt.kind.prefix != "r-" or each.prefix == "x-"
    return ahead >= max(attempt.kind.permits, 1)


class Checker:
    def __init__(self, leader: Leader, ceiling: int) -> None:
        self._leader = leader
        self._ceiling = ceiling
        self.holdings: list[Holding] = []
        self.grants = self.downgrades = self.zombies = self.refusals = self.changes = self.retirements = 0
        self._issued: defaultdict[int, int] = defaultdict(int)  # keyed by the czxid of /epoch
        self._tokens: set[tuple[str, str, Token]] = set()
        # The highest token granted with a live node, keyed by namespace, lock name and node prefix.
        self._highest: defaultdict[tuple[str, str, str], int] = defaultdict(int)
        self._claimed: defaultdict[str, int] = defaultdict(int)  # highest accepted token per resource
        self._written: defaultdict[str, int] = defaultdict(int)
        self._retired: dict[str, int] = {}  # the rank of each resource's last retired mark
        self._floors: list[tuple[str, Token]] = []
        self._acknowledged: defaultdict[str, set[bytes]] = defaultdict(set)
        self._sent: set[bytes] = set()
        self._reads: defaultdict[str, set[bytes]] = defaultdict(set)
        self._rolled_back: set[bytes] = set()  # updates missing from a restored backup
        self.loss: Loss | None = None
        self._after_loss: set[str] = set()  # the holders whose nodes were created after it

    def rank(self, token: int, holder: str) -> int:
        """Return a number that orders grants in time, although a rebuilt namespace starts again with low tokens."""
        return token + (2**63 if holder in self._after_loss else 0)

    def awaits_repair(self, granted: Granted) -> bool:
        """Return whether the grant is from a lock that the adoption has not raised, so that its token is unusable."""
        loss = self.loss
        is_adopted = loss is not None and granted.namespace_id == loss.id and granted.attempt.czxid > loss.zxid
        return is_adopted and granted.token.epoch <= loss.epoch

    # --- lock invariants --------------------------------------------------------------------------------------------

    def check_epoch(self) -> None:
        """Check that /epoch never decreases. Otherwise a recreated lock would reuse old tokens."""
        entry = self._leader.tree.get("/z/epoch")
        if entry is not None:
            issued = int(entry.data)
            if issued < self._issued[entry.czxid]:
                raise Violation("an epoch is issued once", f"/epoch fell from {self._issued[entry.czxid]} to {issued}")
            self._issued[entry.czxid] = issued

    def _is_live(self, path: str, czxid: int) -> bool:
        entry = self._leader.tree.get(path)
        return entry is not None and entry.czxid == czxid

    def granted(
        self,
        worker: str,
        session_id: int | None,
        granted: Granted,
        attempts: Sequence[Attempt],
        before: Holding | None = None,
    ) -> Holding:
        """Record a grant. Check that its token is unique and, if its nodes exist, increasing and exclusive.

        For a downgrade, ``before`` is the worker's write grant with the same token.
        """
        self.grants += before is None
        self.downgrades += before is not None
        name, token, namespace = granted.attempt.lock_name, granted.token, granted.namespace_id
        holding = Holding(worker, granted, attempts, [(each.path, each.czxid) for each in attempts])
        if self.loss is not None and granted.attempt.czxid > self.loss.zxid:
            self._after_loss.add(granted.attempt.guid)
        # Tokens must be unique across a semaphore's slots, because breaking a lock identifies the slot by its token.
        family = name.partition("#")[0]
        if before is None and (namespace, family, token) in self._tokens:
            raise Violation("tokens are unique", f"{worker} has {token.dotted}, which was granted before")
        self._tokens.add((namespace, family, token))
        for attempt in attempts:
            self._check_turn(worker, attempt)
            self._check_opening(worker, attempt)
            entry = self._leader.tree.get(attempt.path)
            if entry is not None and entry.czxid == attempt.czxid and entry.ephemeralOwner != session_id:
                raise Violation(
                    "a grant's node lives as long as its session", f"{worker} has {attempt.path} of another"
                )
        if not all(self._is_live(*node) for node in holding.nodes):
            self.zombies += 1  # already lost when granted, so fencing must reject it
            return holding
        identity = load_identity("/z", self._leader.tree["/z"].data)
        if namespace != identity.id and not (namespace in identity.former and token.epoch <= identity.cutoff):
            raise Violation("a grant names its namespace", f"{worker} has the id of another one")
        prefix = granted.attempt.kind.prefix
        for other in ("x-",) if prefix == "r-" else ("x-", "r-"):
            if self._highest[namespace, name, other] > token:
                raise Violation(
                    "tokens rise", f"{worker} has {token.dotted} after {self._highest[namespace, name, other]}"
                )
        self._highest[namespace, name, prefix] = max(self._highest[namespace, name, prefix], token)
        for other_holding in self.holdings:
            theirs = other_holding.granted.attempt
            excludes = theirs.lock_name == name and not theirs.kind.prefix == prefix == "r-"
            if excludes and all(self._is_live(*node) for node in other_holding.nodes):
                raise Violation("holders exclude each other", f"{worker} and {other_holding.worker} hold")
        self.holdings.append(holding)
        self._check_floors()
        return holding

    def floor_raised(self, prefix: str, floor: Token) -> None:
        self._floors.append((prefix, floor))
        self._check_floors()

    def _check_floors(self) -> None:
        for holding in self._live_holdings():
            granted = holding.granted
            for prefix, floor in self._floors:
                if f"{granted.namespace_id}/{granted.attempt.lock_name}".startswith(prefix) and granted.token < floor:
                    raise Violation(
                        "no valid grant is rejected",
                        f"{holding.worker} holds with {granted.token.dotted}, below the floor {floor.dotted}",
                    )

    def _live_holdings(self) -> list[Holding]:
        return [holding for holding in self.holdings if all(self._is_live(*node) for node in holding.nodes)]

    def _check_turn(self, worker: str, attempt: Attempt) -> None:
        """Check that, at some point, the attempt's node existed and no earlier contender blocked it."""
        number = int(attempt.path[-10:])
        for zxid in range(self._leader.zxid, attempt.czxid - 1, -1):
            state = self._leader.states[zxid]
            entry = state.get(attempt.path)
            if entry is not None and entry.czxid == attempt.czxid:
                if is_blocked(state, attempt, number, self._ceiling) and not self._is_freed(zxid, attempt, number):
                    break
                return
        raise Violation("a grant waits for its turn", f"it was never {worker}'s, with {attempt.path}")

    def _is_freed(self, zxid: int, attempt: Attempt, number: int) -> bool:
        """Return whether the next transaction is a recursive deletion that removes the blockers before this node.

        Such a transaction is treated as a series of single deletions, because many tools delete a tree that way.
        """
        changes = self._leader.changes[zxid + 1] if zxid < self._leader.zxid else []
        if attempt.counter not in changes:
            return False
        tree = self._leader.states[zxid]
        gone = [path for path in changes[: changes.index(attempt.path)] if allows_handoff(tree[path].data)]
        return not is_blocked(tree, attempt, number, self._ceiling, gone)

    def _check_opening(self, worker: str, attempt: Attempt) -> None:
        """Check that the counter path's epoch was issued and is above the cutoff of the last repair."""
        states = self._leader.states
        tree = states[states[attempt.czxid][attempt.counter].czxid]
        cutoff = load_identity("/z", tree["/z"].data).cutoff
        if not cutoff < attempt.epoch <= int(tree["/z/epoch"].data):
            raise Violation("a lock opens between the cutoff and /epoch", f"{worker} has {attempt.path}")
        counter = tree[attempt.counter]
        if counter.is_container and not counter.cversion and not self._is_rollover(counter.czxid):
            raise Violation("a temporary lock is removed", f"{attempt.counter} was created without a child")

    def released(self, holding: Holding) -> None:
        if holding in self.holdings:
            self.holdings.remove(holding)

    def check_waiting(self, worker: str, attempt: Attempt) -> None:
        """Check that a worker that is still waiting when the simulation is idle is really blocked."""
        if not attempt.path:
            return  # the worker waits for a node at the sequence limit to be deleted
        if not self._is_live(attempt.path, attempt.czxid):
            raise Violation("a waiter has a node", f"{worker} waits without a node")
        if not is_blocked(self._leader.tree, attempt, int(attempt.path[-10:]), self._ceiling):
            raise Violation("no wake-up is lost", f"{worker} is not blocked, but will never be woken")

    def exhausted(self, worker: str) -> None:
        """Check that the namespace that reported `EpochExhausted` was really within a few epochs of its end."""
        if max(self._issued.values(), default=0) < 2**32 - 10:
            raise Violation("a namespace has 2**32 epochs", f"{worker} found none")

    def check_left(self) -> None:
        left = [path for path, entry in self._leader.tree.items() if entry.ephemeralOwner]
        if left:
            raise Violation("no node is leaked", ", ".join(left))

    def _is_rollover(self, zxid: int) -> bool:
        """Return whether the transaction was an epoch rollover, which deletes a node and creates no first contender."""
        return any(parse_node_name(path.rpartition("/")[2]) for path in self._leader.changes[zxid])

    # --- receiver invariants ----------------------------------------------------------------------------------------

    def check_mark(self, resource: str, mark: Mark | None, data: bytes | None) -> None:
        """Check that the mark never decreases and matches the data. Called after every store step and restart."""
        token = self._retired.get(resource, 0) if mark is None else self.rank(mark.token, mark.holder)
        if token < self._claimed[resource]:
            raise Violation(
                "a mark never decreases", f"{resource} has {token}, {self._claimed[resource]} was acknowledged"
            )
        if mark is not None and mark.op:
            entry = (data or b"").rpartition(b" ")[2]
            possible = ((Action.CLAIM, b""), (Action.WRITE, data or b""), (Action.CHANGE, entry))
            if mark.digest not in [digest_of(action, payload) for action, payload in possible]:
                raise Violation("an op is recorded with its data", f"{resource} has op {mark.op} without it")

    def retired(self, resource: str, mark: Mark) -> None:
        """Record a retired mark. Requests that the mark would have rejected must still be rejected."""
        self.retirements += 1
        self._retired[resource] = self.rank(mark.token, mark.holder)

    def accepted(self, request: Request, data: bytes | None) -> None:
        """Check a request that the store applied. ``data`` is the resource's data afterwards."""
        resource, action, dotted = request.resource, request.action, request.stamp.token.dotted
        token = self.rank(request.stamp.token, request.stamp.holder)
        if request.claimed and token > self._claimed[resource]:
            raise Violation("a forgotten claim is noticed", f"{action} by {dotted}, and {resource} knows nothing")
        if token < self._written[resource]:
            raise Violation("a stale request is rejected", f"{action} by {dotted} after a newer write")
        if action is Action.READ:
            return
        if token < self._claimed[resource] and request.stamp.op is not None:
            raise Violation(
                "an older token never writes",
                f"{dotted} changed {resource} after a claim by {self._claimed[resource]}",
            )
        self._claimed[resource] = max(self._claimed[resource], token)
        if action not in CLAIMS:
            self.changes += 1
            self._written[resource] = token
            self._check_list(resource, data or b"")

    def _check_list(self, resource: str, data: bytes) -> None:
        ids = data.split()
        lost = self._acknowledged[resource].difference(ids, self._rolled_back)
        if lost:
            raise Violation("no acknowledged update is lost", f"{sorted(lost)} of {resource}")
        if len(set(ids)) < len(ids) or not self._sent.issuperset(ids):
            raise Violation("updates are neither doubled nor invented", f"{ids} in {resource}")

    def restored(self, disk: Mapping[str, Record]) -> None:
        """Reset the expected state after the store was restored from a backup."""
        self._claimed.clear()
        self._written.clear()
        self._rolled_back = set(self._sent)
        for resource, record in disk.items():
            self._claimed[resource] = 0 if record.mark is None else record.mark.token
            self._rolled_back.difference_update((record.data or b"").split())

    def sending(self, entry: bytes) -> None:
        self._sent.add(entry)

    def acknowledged(self, resource: str, entry: bytes, data: bytes | None) -> None:
        """Record an acknowledged update and check it against ``data``, the store's current data."""
        self._acknowledged[resource].add(entry)
        self._check_list(resource, data or b"")

    def read(self, resource: str, data: bytes | None) -> None:
        self._reads[resource].add(data or b"")

    def refused(self, worker: str, request: Request, error: Exception) -> None:
        """Check that the store had a valid reason to reject the request."""
        self.refusals += 1
        stamp = request.stamp
        token = self.rank(stamp.token, stamp.holder)
        if isinstance(error, WrongNamespace):
            return
        if isinstance(error, StaleToken) and self._claimed[request.resource] > token:
            return
        is_valid = any(each.granted.attempt.guid == stamp.holder for each in self._live_holdings())
        if isinstance(error, StaleToken) and error.floor is not None and not is_valid:
            return
        if isinstance(error, MarkCorrupt) and request.claimed and self._claimed[request.resource] < token:
            return
        raise Violation("every rejection is justified", f"{worker} with {stamp.token.dotted}: {error}")

    def check_data(self, resource: str, data: bytes | None) -> None:
        """Check that the final data extends every claimed read and that its tokens never decrease."""
        ids = (data or b"").split()
        self._check_list(resource, data or b"")
        there = [each for each in ids if each not in self._rolled_back]
        for read in self._reads[resource]:
            found = [each for each in read.split() if each not in self._rolled_back]
            if there[: len(found)] != found:
                raise Violation("claimed reads persist", f"{found} was read, and {ids} is there")
        tokens = [int(each.partition(b".")[0]) for each in ids]
        if tokens != sorted(tokens):
            raise Violation("tokens rise along the data", f"{tokens}")
