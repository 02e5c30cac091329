"""Test oracle that compares the outcomes observed by a workload with the contents of its store."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from . import _ledgers
from ._bank import ACCOUNTS, OPENING_BALANCE, Books
from ._journal import Journal, Record
from ._ledgers import Entry


@dataclass(frozen=True)
class Audit:
    """Attempt counts and violations. ``overtaken`` counts attempts that finished after a newer holder's write."""

    acknowledged: int
    rejected: int
    unknown: int
    overtaken: int
    errors: Mapping[str, int]
    violations: Sequence[str]

    @classmethod
    def of(cls, records: Sequence[Record], entries: Sequence[Entry]) -> Audit:
        events = Counter(each.event for each in records)
        newest = overtaken = 0
        for each in records:
            overtaken += 0 < each.token < newest
            if each.event == "acknowledged":
                newest = max(newest, each.token)
        return cls(
            events["acknowledged"],
            events["rejected"],
            events["started"] - events["acknowledged"] - events["rejected"] - events["unfenced"],
            overtaken,
            dict(Counter(each.error for each in records if each.error).most_common()),
            [
                *_unfenced_writes(records),
                *_stale_writes(entries),
                *_wrong_outcomes(records, entries),
                *_lost_updates(entries),
            ],
        )


def audit(folder: Path) -> dict[str, Audit]:
    return {name: Audit.of(Journal(folder, name).read(), entries) for name, entries in _ledgers.load(folder).items()}


def audit_books(books: Books) -> Iterator[str]:
    """Yield the violations in one database's accounts, regardless of which program caused them."""
    total, opening = sum(books.balances.values()), OPENING_BALANCE * len(ACCOUNTS)
    if total != opening:
        yield f"wrong total: the accounts hold {total:,} instead of {opening:,}"
    for account, balance in books.balances.items():
        expected = OPENING_BALANCE + sum(each.amount for each in books.postings if each.account == account)
        if balance != expected:
            yield f"lost update: {account} holds {balance:,}, but its postings add up to {expected:,}"
    yield from islice(_stale_writes([Entry(each.account, each.job, each.token) for each in books.postings]), 1)


def _unfenced_writes(records: Sequence[Record]) -> Iterator[str]:
    return (f"unfenced write: {each.job}: {each.error}" for each in records if each.event == "unfenced")


def _stale_writes(entries: Sequence[Entry]) -> Iterator[str]:
    newest: dict[str, Entry] = {}
    reported = set()
    for each in entries:
        last = newest.get(each.resource, each)
        if each.token >= last.token:
            newest[each.resource] = each
        elif each.job not in reported:
            reported.add(each.job)
            yield f"stale write: {each.job} (token {each.token}) wrote after {last.job} (token {last.token})"


def _wrong_outcomes(records: Sequence[Record], entries: Sequence[Entry]) -> Iterator[str]:
    """Yield lost and extra writes. Compare counts, because attempts of the same job may append identical entries."""
    events = Counter((each.job, each.event) for each in records)
    stored = Counter(each.job for each in entries)
    for job in sorted({each.job for each in records} | set(stored)):
        if stored[job] < (minimum := events[job, "acknowledged"]):
            yield f"lost write: {job}: {minimum} acknowledged, {stored[job]} stored"
        if stored[job] > (maximum := events[job, "started"] - events[job, "rejected"]):
            yield f"extra write: {job}: {maximum} attempted and not rejected, {stored[job]} stored"


def _lost_updates(entries: Sequence[Entry]) -> Iterator[str]:
    total = 0
    for each in entries:
        if each.total is not None:
            if each.total != total + 1:
                yield f"lost update: {each.job} incremented the counter from {total} to {each.total}"
            total = each.total
