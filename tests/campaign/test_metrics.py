"""Tests for the statistics computed from a campaign's history."""

from campaign._metrics import Metrics
from campaign._nemesis import FAULT
from tests.tools.histories import HistoryBuilder
from zkfence.verify import check

CONTROL = "control files:r"


def metrics(builder: HistoryBuilder) -> Metrics:
    return Metrics.of(builder.history.operations, check(builder.history))


def record_stale_overwrite(builder: HistoryBuilder) -> None:
    """Record a stale holder overwriting a newer holder's write in the unfenced control store."""
    builder.grant(1)
    builder.grant(2)
    builder.request("claim", 2)
    newer = {"base": "-", "added": "b\n", "resource": CONTROL}
    builder.request("write", 2, op=1, value="1:b", **newer)
    builder.request("write", 1, op=1, value="1:a", **{**newer, "added": "a\n"})
    builder.request("write", 1, "fail", op=1, value="1:a", completion={"error": "StaleToken"})
    builder.request("read", 2, resource=CONTROL, completion={"value": "1:a"})


def test_write_after_newer_claim_counts_as_stale() -> None:
    builder = HistoryBuilder()
    record_stale_overwrite(builder)
    actual = metrics(builder)
    assert (len(actual.stale), actual.refused, actual.failed) == (1, 1, 0)
    builder.request("write", 2, op=2, value="1:c")
    assert len(metrics(builder).stale) == 1


def test_data_loss_in_unfenced_store_is_not_counted_as_violation() -> None:
    builder = HistoryBuilder()
    assert metrics(builder).void
    record_stale_overwrite(builder)
    actual = metrics(builder)
    assert (len(actual.lost), actual.violations, actual.void) == (1, [], False)


def test_recovery_ends_at_first_write_of_new_holder() -> None:
    builder = HistoryBuilder()
    builder.grant(1, during=(0, 1_000_000))
    builder.request("write", 1, op=1, value="1:a", during=(1_100_000, 1_200_000))
    builder.add("nemesis", FAULT, resource="killed leader", during=(1_300_000, 1_500_000))
    # the old holder's write does not count as recovery
    builder.request("write", 1, op=2, value="1:b", during=(1_600_000, 1_700_000))
    builder.grant(2, during=(1_800_000, 2_000_000))
    builder.request("write", 2, op=1, value="1:c", during=(2_100_000, 2_250_000))
    # no grant follows, so this fault has no recovery time
    builder.add("nemesis", FAULT, resource="killed leader", during=(3_000_000, 3_000_001))
    recovery = metrics(builder).recoveries["killed leader"]
    assert (recovery.faults, recovery.median, recovery.worst) == (2, 0.75, 0.75)
