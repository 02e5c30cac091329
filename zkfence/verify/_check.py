"""The checker, which finds invariant violations in a history."""

import gc
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from operator import attrgetter

from ._history import History
from ._lock_invariants import GUARDED, Grants, check_deadlines, check_order, check_queue, collect_grants, count_late
from ._operation import Operation, Violation
from ._store_invariants import ACTIONS, ResourceCheck, check_appends, check_stamps_granted
from ._zookeeper_log import Nodes


@dataclass(frozen=True)
class Report:
    """The result of `check`.

    - ``counts``: the number of operations, by action and outcome.
    - ``late``: the number of grants that returned after a newer one and cannot be verified without ZooKeeper's log. It
      is 0 if the log was provided.
    - ``grants``: the acquisition of each token, by lock.
    """

    violations: list[Violation]
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    late: int = 0
    grants: Grants = field(default_factory=dict)

    def origins(self, violation: Violation) -> list[Operation]:
        """Return the acquisitions of the tokens in a violation, except those already in its evidence."""
        origins = {
            id(grant): grant
            for each in violation.evidence
            if (grant := self.grants.get(each.lock, {}).get(each.token)) is not None
        }
        evidence = set(map(id, violation.evidence))
        return [grant for key, grant in origins.items() if key not in evidence]


def check(history: History, nodes: Nodes | None = None) -> Report:
    """Check a history for violations.

    To also verify that each grant was at the front of its queue, pass ``nodes``, read from ZooKeeper's transaction log
    after the run. The evidence of a violation proves it regardless of other operations and of requests with unknown
    outcomes.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return _check(history.operations, nodes)
    finally:
        if was_enabled:
            gc.enable()


def _check(operations: list[Operation], nodes: Nodes | None) -> Report:
    grants, found = collect_grants(operations)
    late = 0
    guarded: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.action in GUARDED and operation.outcome == "ok":
            guarded[operation.lock].append(operation)
    for lock, by_token in grants.items():
        lock_grants = list(by_token.values())
        found += check_order(lock, lock_grants)
        if nodes is None:
            late += count_late(lock_grants)
        else:
            found += check_queue(lock, lock_grants, guarded[lock], nodes)
        found += check_deadlines(lock, [*lock_grants, *guarded[lock]])
    found += check_stamps_granted(operations, grants)
    by_resource: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.action in ACTIONS:
            by_resource[operation.resource].append(operation)
    for resource, requests in by_resource.items():
        found += ResourceCheck(resource, requests).run()
        found += check_appends(resource, requests)
    counts = Counter(map(attrgetter("action", "outcome"), operations))
    return Report(found, counts, late, grants)
