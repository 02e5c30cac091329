"""Lock invariants: unique and increasing tokens, mutual exclusion and deadlines."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Final

from zkfence_receivers.words import Token

from ._operation import Invariant, Operation, Violation, violation
from ._zookeeper_log import NEVER, LoggedNode, Nodes

GUARDED: Final = frozenset({"check", "stamp"})  # these calls fail once the grant is known to be lost or released

type Grants = dict[str, dict[int, Operation]]
"""The acquisition that each token comes from, by lock."""


def collect_grants(operations: Sequence[Operation]) -> tuple[Grants, list[Violation]]:
    """Return the grants, counting reentrant acquisitions once, and a violation for each token granted twice."""
    grants: Grants = {}
    found = []
    for operation in operations:
        if operation.action != "acquire" or operation.outcome != "ok":
            continue
        lock_grants = grants.setdefault(operation.lock, {})
        first = lock_grants.setdefault(operation.token, operation)
        if first is operation:
            continue
        if operation.holder and (operation.holder, operation.process) == (first.holder, first.process):
            if operation.invoked < first.invoked:
                lock_grants[operation.token] = operation
            continue
        text = f"token {dotted(operation.token)} was granted twice"
        found.append(violation(Invariant.TOKEN_UNIQUE, operation.lock, text, first, operation))
    return grants, found


def check_order(lock: str, grants: Sequence[Operation]) -> Iterator[Violation]:
    """Yield a violation for each grant whose acquisition started after a higher token had been granted."""
    by_end = sorted(grants, key=attrgetter("completed"))
    ends = [grant.completed for grant in by_end]
    highest = list(accumulate(by_end, _higher))
    for grant in grants:
        before = bisect_left(ends, grant.invoked)
        if before and highest[before - 1].token > grant.token:
            known = highest[before - 1]
            text = f"token {dotted(grant.token)} was granted after {dotted(known.token)}"
            yield violation(Invariant.TOKEN_RISING, lock, text, known, grant)


def _higher(one: Operation, other: Operation) -> Operation:
    return one if one.token > other.token else other


def count_late(grants: Sequence[Operation]) -> int:
    """Count the grants that returned after a newer, conflicting grant.

    That is legitimate if their nodes were already deleted, which only ZooKeeper's log can show.
    """
    late = highest = highest_writer = 0
    for grant in sorted(grants, key=attrgetter("completed")):
        late += grant.token < (highest_writer if grant.reads else highest)
        highest = max(highest, grant.token)
        if not grant.reads:
            highest_writer = max(highest_writer, grant.token)
    return late


def check_deadlines(lock: str, calls: Sequence[Operation]) -> Iterator[Violation]:
    """Yield a violation for each acquire, check or stamp call that succeeded but started after the grant's deadline."""
    for call in calls:
        late = call.invoked - call.fields.get("deadline", call.invoked)
        if late > 0:
            text = f"`{call.action}` succeeded, {late / 1e6:.6f} s after the grant's deadline"
            yield violation(Invariant.DEADLINE, lock, text, call)


def dotted(token: int) -> str:
    return Token(token).dotted if token > 0 else "none"


_WRITER = "x-"


def check_queue(
    lock: str, grants: Sequence[Operation], guarded: Sequence[Operation], nodes: Nodes
) -> Iterator[Violation]:
    """Check grants against ZooKeeper's log, for node ownership, mutual exclusion and detection of session expiry.

    ``guarded`` contains the successful ``check`` and ``stamp`` calls.
    """
    owned: list[tuple[Operation, LoggedNode]] = []
    for grant in grants:
        path = grant.fields.get("node")
        if path is None or path.rpartition("/")[0] not in nodes.counters:
            continue  # the node is older than the start of the log
        node = nodes.by_owner.get((path, int(grant.fields["session"], 16)))
        if node is None or node.token != grant.token:
            text = f"token {dotted(grant.token)} does not match any node created by its session"
            yield violation(Invariant.TOKEN_OWNED, lock, text, grant)
        else:
            owned.append((grant, node))
    if owned:
        found = list(_check_exclusion(lock, owned, nodes))
        yield from found or _check_expiry(lock, owned, guarded)


def _check_expiry(
    lock: str, owned: Sequence[tuple[Operation, LoggedNode]], guarded: Sequence[Operation]
) -> Iterator[Violation]:
    """Yield a violation for each check or stamp call that succeeded after session expiry and the next grant.

    A holder must detect expiry by its own clock. Explicitly deleted nodes are exempt: their holders are notified late.
    """
    expired = {grant.token for grant, node in owned if node.expired}
    writers = sorted((grant for grant, _ in owned if not grant.reads), key=lambda grant: grant.token)
    tokens = [grant.token for grant in writers]
    first_behind = list(accumulate(reversed(writers), _completed_first))[::-1]
    for call in guarded:
        behind = bisect_right(tokens, call.token)
        if call.token not in expired or behind == len(tokens) or first_behind[behind].completed >= call.invoked:
            continue
        successor = first_behind[behind]
        text = f"`{call.action}` succeeded for token {dotted(call.token)} after {dotted(successor.token)} was granted"
        yield violation(Invariant.DEADLINE, lock, text, successor, call)


def _check_exclusion(lock: str, owned: Sequence[tuple[Operation, LoggedNode]], nodes: Nodes) -> Iterator[Violation]:
    queue = sorted(nodes.by_lock[owned[0][1].path.rpartition("/")[0].rpartition("/")[0]], key=lambda node: node.token)
    tokens = [node.token for node in queue]
    last_to_leave = list(accumulate(queue, _deleted_later))
    last_writer = list(accumulate((node if node.prefix == _WRITER else None for node in queue), _deleted_later))
    by_creation = sorted(owned, key=lambda each: each[1].created)
    creations = [node.created for _, node in by_creation]
    youngest = list(accumulate((grant for grant, _ in by_creation), _invoked_later))
    granted = {node.path: grant for grant, node in owned}
    for grant, node in owned:
        before = bisect_left(tokens, node.token) - 1
        blocker = (last_writer if grant.reads else last_to_leave)[before] if before >= 0 else None
        if blocker is None or blocker.deleted < node.created:
            continue
        # If a node was created before the blocker was deleted, the blocker still existed when its acquisition started.
        witness = bisect_left(creations, blocker.deleted) - 1
        proof = youngest[witness] if witness >= 0 else None
        is_late = proof is not None and proof.invoked > grant.completed
        if is_late or blocker.deleted >= node.deleted != NEVER:
            text = f"token {dotted(grant.token)} was granted while the node of {dotted(blocker.token)} still existed"
            evidence = granted.get(blocker.path), grant, proof if is_late else None
            yield violation(Invariant.ALONE, lock, text, *evidence)


def _invoked_later(one: Operation, other: Operation) -> Operation:
    return one if one.invoked > other.invoked else other


def _completed_first(one: Operation, other: Operation) -> Operation:
    return one if one.completed < other.completed else other


def _deleted_later(one: LoggedNode | None, other: LoggedNode | None) -> LoggedNode | None:
    if one is None or other is None:
        return one or other
    return one if one.deleted > other.deleted else other
