"""Resource: whether a receiver has kept the rule for one resource.

Requests overlap, and some have no known outcome. So each is only judged by what is certain: it is bound by what had
been acknowledged before it was sent, and excused by whatever was sent before it was answered.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from heapq import nlargest
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from zkfence_receivers.words import MAX_OP

from ._grants import Grants, dotted
from ._operation import FOREVER, NOTHING, Invariant, Operation, Violation, violation

CHANGES: Final = frozenset({"write", "delete", "change"})
ACTIONS: Final = CHANGES | {"claim", "adopt", "read", "mark"}
_RAISING: Final = CHANGES | {"claim", "adopt"}  # the mark

_OP_BITS: Final = MAX_OP.bit_length()
_STALE: Final = frozenset({"StaleToken", "TokenRegressed"})
REFUSALS: Final = _STALE | {
    "TokenCollision", "OutOfOrder", "WrongLock", "WrongNamespace", "ReadOnlyStamp", "Unfenced",
}  # fmt: skip


class _Known(NamedTuple):
    """What was certain at some moment. A *number* is a token and an op: it orders all requests of a resource."""

    mark: int = 0  # the store's mark has this number, or a higher one
    marked_by: Operation | None = None
    change: int = 0  # the data is that of this change, or of a later one
    changed_by: Operation | None = None


def _number(operation: Operation) -> int:
    return operation.token << _OP_BITS | operation.op


def _floor(operation: Operation) -> int:
    return int(operation.fields.get("floor") or 0)


class ResourceCheck:
    """All requests of one resource, in the order of time."""

    def __init__(self, resource: str, operations: Sequence[Operation]) -> None:
        self._resource = resource
        self._operations = operations
        self._known = _Known()
        self._initial: str | None = None  # the value before the first change, once it was read
        self._found: list[Violation] = []

    def run(self) -> list[Violation]:
        """Judge each request when its outcome is known."""
        known = self._known
        ends, states = [-1], [known]  # what was known from when on
        for request in sorted(self._operations, key=attrgetter("completed")):
            if request.completed == FOREVER:
                break
            # What has ended in the microsecond in which it was sent had not ended before.
            before = known if request.invoked > ends[-1] else states[bisect_left(ends, request.invoked) - 1]
            if request.outcome == "ok":
                self._accepted(request, before)
            else:
                self._failed(request, before)
            if self._known is not known:
                known = self._known
                ends.append(request.completed)
                states.append(known)
        return self._found

    def _tell(self, invariant: Invariant, text: str, *evidence: Operation | None) -> None:
        self._found.append(violation(invariant, self._resource, text, *evidence))

    # --- accepted requests --------------------------------------------------------------------------------------

    def _accepted(self, request: Operation, before: _Known) -> None:
        if request.action == "mark":
            self._observed_mark(request, before)
        elif request.reads or request.action == "read":
            changed_by = before.changed_by
            if changed_by is not None and request.token < changed_by.token:
                self._accepted_late(request, changed_by)
            elif request.action == "read":
                self._read(request, before)
            else:
                self._raise_mark(request.token << _OP_BITS, request)
        else:
            self._write_or_claim(request, before)

    def _accepted_late(self, request: Operation, newer: Operation) -> None:
        text = f"a {request.action} with token {dotted(request.token)} was accepted after {_what(newer)}"
        self._tell(Invariant.FENCED, text, newer, request)

    def _write_or_claim(self, request: Operation, before: _Known) -> None:
        number, last = _number(request), before.marked_by
        if last is not None and number < before.mark:
            if request.token < before.mark >> _OP_BITS:
                self._accepted_late(request, last)
            elif request.op:
                text = f"request {request.op} of token {dotted(request.token)} was accepted after request {last.op}"
                self._tell(Invariant.ORDERED, text, last, request)
        elif last is not None and number == before.mark and request.op and request.value != last.value:
            text = f"two different requests {request.op} of token {dotted(request.token)} were accepted"
            self._tell(Invariant.ORDERED, text, last, request)
        if request.action in CHANGES:
            self._raise_change(number, request)
        else:
            self._raise_mark(number, request)

    def _raise_mark(self, number: int, by: Operation) -> None:
        known = self._known
        if number > known.mark:
            self._known = _Known(number, by, known.change, known.changed_by)

    def _raise_change(self, number: int, by: Operation) -> None:
        known = self._known
        if number > known.mark:
            self._known = _Known(number, by, number, by)
        elif number > known.change:
            self._known = _Known(known.mark, known.marked_by, number, by)

    # --- marks --------------------------------------------------------------------------------------------------

    def _observed_mark(self, observer: Operation, before: _Known) -> None:
        """A mark that was asked for, or named by a refusal."""
        token = int(observer.fields.get("mark") or 0)
        is_retired = not token and before.mark >> _OP_BITS < _floor(observer)
        if token < before.mark >> _OP_BITS and not is_retired:
            text = f"the mark was {dotted(token)}, after {_what(before.marked_by)}"
            self._tell(Invariant.MARK_KEPT, text, before.marked_by, observer)
        self._raise_mark(token << _OP_BITS, observer)

    # --- refused requests ---------------------------------------------------------------------------------------

    def _failed(self, request: Operation, before: _Known) -> None:
        if request.error == "MarkCorrupt":
            self._tell(Invariant.MARK_KEPT, "the store reported a corrupt mark", before.marked_by, request)
        elif request.error in REFUSALS:
            if not self._has_reason(request):
                text = f"{request.error} for a {request.action} with token {dotted(request.token)}, without a reason"
                self._tell(Invariant.REFUSED_WITH_REASON, text, request)
            if "mark" in request.fields:
                self._observed_mark(request, before)

    def _has_reason(self, request: Operation) -> bool:
        """Whether anything that was sent by now can be the reason for a refusal."""
        if request.error in _STALE:
            if request.token < _floor(request):
                return True
            times, highest = self._changed if request.reads or request.action == "read" else self._claimed
            sent = bisect_right(times, request.completed)
            return sent > 0 and request.token < highest[sent - 1]
        if request.error == "ReadOnlyStamp":
            return request.reads
        if request.error == "Unfenced":  # by whom the data was brought, no history tells
            return True
        if request.error in ("WrongLock", "WrongNamespace"):
            return any(lock != request.lock and at <= request.completed for lock, at in self._locks_sent.items())
        return any(
            other.holder != request.holder if request.error == "TokenCollision" else other.op >= request.op
            for other in self._sent[request.token]
            if other.invoked <= request.completed
        )

    @cached_property
    def _claimed(self) -> tuple[Sequence[int], Sequence[int]]:
        """When requests were sent that may have raised the mark, and the highest token until then."""
        return _highest_sent(each for requests in self._sent.values() for each in requests)

    @cached_property
    def _changed(self) -> tuple[Sequence[int], Sequence[int]]:
        """The same of those that may have changed the data."""
        return _highest_sent(each for requests in self._sent.values() for each in requests if each.action in CHANGES)

    @cached_property
    def _sent(self) -> Mapping[int, Sequence[Operation]]:
        """All that may have raised the mark, by token."""
        sent = defaultdict(list)
        for each in self._operations:
            if each.error not in REFUSALS and each.action in _RAISING:
                sent[each.token].append(each)
        return sent

    @cached_property
    def _locks_sent(self) -> Mapping[str, int]:
        """When each lock was first used for the resource."""
        first: dict[str, int] = {}
        for requests in self._sent.values():
            for each in requests:
                first[each.lock] = min(each.invoked, first.get(each.lock, each.invoked))
        return first

    # --- what was read ------------------------------------------------------------------------------------------

    def _read(self, read: Operation, before: _Known) -> None:
        """The data has to be that of the last change that is certain, or of a later one that was under way."""
        if before.changed_by is not None and read.value == before.changed_by.value:
            return  # as usual
        if read.value is None or self._versions is None:
            return
        versions = self._versions.get(read.value, ())
        at = first = bisect_left(versions, (before.change,)) if before.change else 0
        while at < len(versions) and versions[at][2].invoked > read.completed:
            at += 1
        source = versions[at][2] if at < len(versions) else None
        if source is None:
            if before.change == 0 and self._initial in (None, read.value):
                self._initial = read.value
            else:
                self._misread(read, before, versions[first - 1][2] if first else None)
        elif source.token > read.token:
            text = f"a read with token {dotted(read.token)} was accepted, and found {_what(source)}"
            self._tell(Invariant.FENCED, text, source, read)
        elif len(versions) == 1 and (before.change or self._initial not in (None, read.value)):
            self._raise_change(_number(source), source)  # it was applied, whatever its writer was told

    @cached_property
    def _versions(self) -> Mapping[str, Sequence[tuple[int, int, Operation]]] | None:
        """All changes that may have been applied, by the data that they left, with their highest possible numbers in
        order. ``None`` where it was not recorded what some of them left."""
        versions = defaultdict(list)
        for index, each in enumerate(self._operations):
            if each.action in CHANGES and each.outcome != "fail":
                if each.value is None:
                    return None
                highest = _number(each) if each.op else each.token << _OP_BITS | MAX_OP
                versions[each.value].append((highest, index, each))
        for of_value in versions.values():
            of_value.sort()
        return versions

    def _misread(self, read: Operation, before: _Known, older: Operation | None) -> None:
        last = before.changed_by
        if last is not None and (older is not None or read.value in (self._initial, NOTHING)):
            text = f"a read found {_what(older) if older else 'the initial data'}, after {_what(last)}"
            self._tell(Invariant.WRITE_KEPT, text, older, last, read)
        elif failed := self._failures.get(read.value or NOTHING):
            text = f"a read found {_what(failed)}, which was reported to its writer as failed ({failed.error})"
            self._tell(Invariant.REFUSED_INVISIBLE, text, failed, read)
        else:
            self._tell(Invariant.NOTHING_INVENTED, "a read found data that no client had written", read)

    @cached_property
    def _failures(self) -> Mapping[str, Operation]:
        """Changes that were refused or have failed, by what they would have written."""
        return {each.value: each for each in self._operations if each.outcome == "fail" and each.value is not None}


def _highest_sent(requests: Iterable[Operation]) -> tuple[Sequence[int], Sequence[int]]:
    in_order = sorted(requests, key=attrgetter("invoked"))
    return [each.invoked for each in in_order], list(accumulate((each.token for each in in_order), max))


def _what(operation: Operation | None) -> str:
    if operation is None:
        return "nothing"
    if operation.action == "mark" or (operation.error in REFUSALS and operation.fields):
        return f"a mark of {dotted(int(operation.fields.get('mark') or 0))}"
    return f"a {operation.action} with token {dotted(operation.token)}"


def unminted(operations: Sequence[Operation], grants: Grants) -> Iterator[Violation]:
    """Accepted requests whose stamp comes from no grant. Locks of which no grant was recorded are not judged."""
    told: set[tuple[str, int]] = set()
    for request in operations:
        of_lock = grants.get(request.lock)
        if of_lock is None or request.outcome != "ok" or request.action not in ACTIONS:
            continue
        grant = of_lock.get(request.token)
        if grant is not None and grant.holder == request.holder and grant.invoked <= request.completed:
            continue
        if (request.resource, request.token) in told:
            continue
        told.add((request.resource, request.token))
        text = f"a {request.action} was accepted with token {dotted(request.token)}, which its holder was not granted"
        yield violation(Invariant.MINTED, request.resource, text, grant, request)


def check_appends(resource: str, operations: Sequence[Operation]) -> Iterator[Violation]:
    """Whether a resource to which everybody only appends has kept every line, once, in the order of tokens.

    Each append says which data its writer had read, so the data's whole past can be told from its last state, link by
    link. An update that was lost is on no link.

    ``operations``: all that have read or changed the resource. Nothing, unless all changes were appends.
    """
    appends, certain = [], []
    for each in operations:
        if each.action in CHANGES and each.outcome != "fail":
            if each.added is None:
                return
            appends.append(each)
        elif each.action != "read":
            continue
        if each.outcome == "ok" and each.value is not None:
            certain.append(each)
    if not appends or not certain:
        return
    last = _last_state(certain)
    links = _links_to(last, appends)
    states = {last, *(link.value for link in links), *(link.base for link in links[:1])}
    missing = [each for each in certain if each.value not in states]
    lost = [each for each in missing if each.added is not None]
    ends = list(accumulate((link.completed for link in links), max)) if lost else []
    for each in lost:
        text = f"{each.added!r}, appended with token {dotted(each.token)}, is lost"
        after = bisect_right(ends, each.completed)  # the first that has written the data anew, without it
        yield violation(Invariant.APPENDS_KEPT, resource, text, each, *links[after : after + 1])
    for each in missing:
        if each.added is None:
            text = f"a read with token {dotted(each.token)} returned data that is not a prefix of the final state"
            yield violation(Invariant.READS_ARE_PREFIXES, resource, text, each)
    yield from _repeated(resource, links)
    for earlier, later in pairwise(links):
        if later.token < earlier.token:
            text = f"{later.added!r} of token {dotted(later.token)} follows a line of token {dotted(earlier.token)}"
            yield violation(Invariant.APPENDS_IN_ORDER, resource, text, earlier, later)


def _last_state(certain: Sequence[Operation]) -> str:
    """What was read or written when all else was over; where there is no such moment, the longest state that is known:
    in a right history, there is none behind it."""
    last, *before = nlargest(2, certain, key=attrgetter("completed"))
    if before and before[0].completed >= last.invoked:
        last = max(certain, key=lambda each: _size(each.value or NOTHING))
    return last.value or NOTHING


def _size(value: str) -> int:
    return int(value.partition(":")[0]) if ":" in value else 0


def _links_to(state: str, appends: Sequence[Operation]) -> list[Operation]:
    """The appends that have led to a state, from the first to the last."""
    made_by = {each.value: each for each in reversed(appends) if each.value != each.base}
    links = []
    at: str | None = state
    while (link := made_by.pop(at, None)) is not None:
        links.append(link)
        at = link.base
    return links[::-1]


def _repeated(resource: str, links: Sequence[Operation]) -> Iterator[Violation]:
    first: dict[str, Operation] = {}
    for link in links:
        for line in (link.added or "").splitlines():
            if line in first:
                yield violation(Invariant.APPENDED_ONCE, resource, f"{line!r} appears twice", first[line], link)
            first[line] = link
