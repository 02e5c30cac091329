"""Statistics computed from a campaign's history."""

import statistics
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import attrgetter
from typing import Final

from zkfence.verify import Invariant, Operation, Report, Violation

from ._nemesis import FAULT
from ._worker_options import CONTROL

STALE: Final = "StaleToken"  # error name of a request that was rejected for a stale token
_WRITE: Final = "write"
_CONTROL_PREFIX: Final = f"{CONTROL} "
_REQUESTS: Final = frozenset({"claim", "read", _WRITE})


@dataclass(frozen=True)
class Recovery:
    """Recovery times for one kind of fault.

    Each time runs from when recovery became possible until every lock had a new holder with an acknowledged write.
    Faults near the end of the run may have no measurement.
    """

    faults: int
    seconds: Sequence[float]

    @property
    def median(self) -> float | None:
        return statistics.median(self.seconds) if self.seconds else None

    @property
    def worst(self) -> float | None:
        return max(self.seconds, default=None)


@dataclass(frozen=True)
class Latency:
    """Latency of a store's acknowledged requests, in seconds."""

    requests: int
    median: float
    p99: float


@dataclass(frozen=True)
class Metrics:
    """Summary statistics of a campaign.

    ``stale`` lists the writes sent after a newer holder's claim was acknowledged. ``lost`` lists the acknowledged lines
    that the unfenced control store lost.
    """

    recoveries: Mapping[str, Recovery]
    latencies: Mapping[str, Latency]
    grants: int
    requests: int
    written: int
    stale: Sequence[Operation]
    refused: int
    failed: int
    unknown: int
    lost: Sequence[Violation]
    violations: Sequence[Violation]

    @property
    def faults(self) -> int:
        return sum(each.faults for each in self.recoveries.values())

    @property
    def void(self) -> bool:
        """Whether the run is inconclusive, because no stale write occurred or the unfenced control store lost no
        data.
        """
        return not self.stale or not self.lost

    @classmethod
    def of(cls, operations: Iterable[Operation], report: Report) -> Metrics:
        by_action: dict[str, list[Operation]] = defaultdict(list)
        for each in operations:
            if not _is_control(each.resource):
                by_action[each.action].append(each)
        requests = [each for action in _REQUESTS for each in by_action[action]]
        refused = sum(each.error == STALE for each in requests)
        outcomes = Counter(each.outcome for each in requests)
        lost = [
            each for each in report.violations if _is_control(each.subject) and each.invariant is Invariant.APPENDS_KEPT
        ]
        return cls(
            recoveries=_recoveries(by_action),
            latencies=_latencies(requests),
            grants=sum(each.outcome == "ok" for each in by_action["acquire"]),
            requests=len(requests),
            written=sum(each.outcome == "ok" for each in by_action[_WRITE]),
            stale=_stale(by_action["claim"], by_action[_WRITE]),
            refused=refused,
            failed=outcomes["fail"] - refused,
            unknown=outcomes["info"],
            lost=lost,
            violations=[each for each in report.violations if not _is_control(each.subject)],
        )


def store_of(resource: str) -> str:
    """Return the name of the resource's store, which is also the name of its lock."""
    return resource.partition(":")[0].removeprefix(_CONTROL_PREFIX)


def _is_control(subject: str) -> bool:
    return subject.startswith(_CONTROL_PREFIX)


def _latencies(requests: Iterable[Operation]) -> Mapping[str, Latency]:
    seconds: dict[str, list[float]] = defaultdict(list)
    for each in requests:
        if each.outcome == "ok":
            seconds[store_of(each.resource)].append((each.completed - each.invoked) / 1e6)
    return {
        store: Latency(len(durations), statistics.median(durations), sorted(durations)[int(0.99 * len(durations))])
        for store, durations in sorted(seconds.items())
    }


def _stale(claims: Iterable[Operation], writes: Iterable[Operation]) -> list[Operation]:
    by_resource: dict[str, list[Operation]] = defaultdict(list)
    for claim in sorted(claims, key=attrgetter("completed")):
        if claim.outcome == "ok":
            by_resource[claim.resource].append(claim)
    times = {resource: [claim.completed for claim in of] for resource, of in by_resource.items()}
    highest = {resource: list(accumulate((claim.token for claim in of), max)) for resource, of in by_resource.items()}
    stale = []
    for write in writes:
        before = bisect_left(times.get(write.resource, []), write.invoked)
        if before > 0 and highest[write.resource][before - 1] > write.token:
            stale.append(write)
    return stale


def _recoveries(by_action: Mapping[str, Sequence[Operation]]) -> Mapping[str, Recovery]:
    written: dict[tuple[str, int], int] = {}
    for write in by_action[_WRITE]:
        if write.outcome == "ok":
            key = write.lock, write.token
            written[key] = min(write.completed, written.get(key, write.completed))
    # For each lock, collect the time of each grant and the time of that grant's first write.
    grants: dict[str, list[tuple[int, int]]] = defaultdict(list)
    for grant in by_action["acquire"]:
        if grant.outcome == "ok" and (first := written.get((grant.lock, grant.token))) is not None:
            grants[grant.lock].append((grant.completed, first))
    locks = []
    for lock_grants in grants.values():
        lock_grants.sort()
        earliest_writes = list(accumulate((first for _, first in reversed(lock_grants)), min))[::-1]
        locks.append(([granted for granted, _ in lock_grants], earliest_writes))
    seconds: dict[str, list[float]] = defaultdict(list)
    for fault in by_action[FAULT]:
        fault_seconds = seconds[fault.resource]
        if fault.outcome == "ok":
            fault_seconds += _recovery(fault.completed, locks)
    fault_counts = Counter(fault.resource for fault in by_action[FAULT])
    return {name: Recovery(fault_counts[name], fault_seconds) for name, fault_seconds in sorted(seconds.items())}


def _recovery(moment: int, locks: Sequence[tuple[Sequence[int], Sequence[int]]]) -> list[float]:
    """Return the recovery time as a one-item list, or an empty list if the run ended before recovery."""
    ends = []
    for granted, earliest_writes in locks:
        after = bisect_right(granted, moment)
        if after == len(granted):
            return []
        ends.append(earliest_writes[after])
    return [(max(ends) - moment) / 1e6] if ends else []
