"""Tests that the workload oracle detects each kind of violation and accepts valid outcomes."""

from contextlib import suppress

import pytest

from campaign._options import Options
from campaign._programs._bank import ACCOUNTS, OPENING_BALANCE, Books, Posting
from campaign._programs._journal import Journal, Record, Rejected
from campaign._programs._ledgers import Entry
from campaign._programs._oracle import Audit, audit_books
from zkfence_receivers import OutcomeUnknown
from zkfence_receivers.conformance import stamp


def kinds(records, entries):
    return [violation.partition(":")[0] for violation in Audit.of(records, entries).violations]


@pytest.mark.parametrize(
    ("error", "allowed"),
    [
        (None, {2}),
        (Rejected("stale-token"), {1}),
        (OutcomeUnknown("r", stamp(7), "no response"), {1, 2}),
        (ConnectionError(), {1, 2}),
        (SystemExit(), {1, 2}),
    ],
)
def test_ledger_entry_count_must_match_attempt_outcome(tmp_path, error, allowed):
    journal = Journal(tmp_path, "pool")
    journal.create()
    for failure in (None, error):
        with suppress(Exception, SystemExit), journal.attempt("a", 7):
            if failure:
                raise failure
    for stored in range(4):
        expected = [] if stored in allowed else ["lost write" if stored < min(allowed) else "extra write"]
        assert kinds(journal.read(), [Entry("r", "a", 7)] * stored) == expected


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (Entry("r", "b", 8, 2), []),
        (Entry("other", "b", 6), []),
        (Entry("r", "b", 6), ["stale write"]),
        (Entry("r", "b", 8, 1), ["lost update"]),
    ],
)
def test_tokens_and_counters_must_be_monotonic(second, expected):
    assert kinds([Record("a", "started"), Record("b", "started")], [Entry("r", "a", 7, 1), second]) == expected


def test_committed_unfenced_write_is_violation():
    assert kinds([Record("a", "started"), Record("a", "unfenced")], []) == ["unfenced write"]


@pytest.mark.parametrize(
    ("changes", "token", "expected"),
    [
        ((-3, 3), 8, []),
        ((-3, 4), 8, ["wrong total", "lost update"]),
        ((-5, 5), 8, ["lost update", "lost update"]),
        ((-3, 3), 6, ["stale write"]),
    ],
)
def test_balances_must_match_total_and_postings(changes, token, expected):
    one, other = ACCOUNTS[:2]
    postings = [Posting(one, "a", 7, -5), Posting(other, "a", 1, 5), Posting(one, "b", token, 2)]
    postings.append(Posting(other, "b", 2, -2))
    balances = dict.fromkeys(ACCOUNTS, OPENING_BALANCE)
    balances[one] += changes[0]
    balances[other] += changes[1]
    assert [violation.partition(":")[0] for violation in audit_books(Books(balances, postings))] == expected


def test_attempt_counts_as_overtaken_if_newer_holder_wrote_first():
    late, newer = Record("a", "rejected", 7), Record("b", "acknowledged", 8)
    assert Audit.of([newer, late], []).overtaken == 1
    assert Audit.of([late, newer], []).overtaken == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--programs", "django", "--stores", "files"], "needs postgres"),
        (["--programs", "flask"], "flask"),
        (["--library", __file__], "not a checkout"),
    ],
)
def test_invalid_options_are_rejected(arguments, message, capsys):
    with pytest.raises(SystemExit):
        Options.parse(arguments)
    assert message in capsys.readouterr().err
