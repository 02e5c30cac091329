"""Tests for the exception classes: hierarchy, attributes, messages and serialization."""

import pickle
from collections.abc import Iterator

import pytest

import zkfence
import zkfence_receivers as receivers
from zkfence.etcd import EtcdFailed
from zkfence_receivers import Mark, Stamp, Token
from zkfence_receivers.words import ReceiverError, Refused, ZkfenceError

STAMP = Stamp(Token.of(1, 41), "n/reports/7", "guid-a", op=3)
MARK = Mark(Token.of(1, 42), Token.of(1, 42), "n/reports/7", "guid-b", 5)


def all_kinds(root: type[ZkfenceError]) -> Iterator[type[ZkfenceError]]:
    """Yield zkfence's subclasses of ``root``, skipping those that other tests define."""
    for kind in root.__subclasses__():
        if kind.__module__.startswith("zkfence"):
            yield kind
        yield from all_kinds(kind)


REFUSALS = list(all_kinds(Refused))


def examples() -> list[ZkfenceError]:
    made: list[ZkfenceError] = [kind("report-7", STAMP, MARK) for kind in REFUSALS]  # type: ignore[call-arg]
    return [
        *made,
        receivers.AlreadyApplied("report-7", STAMP),
        receivers.MarkCorrupt("report-7", "why"),
        receivers.OutcomeUnknown("report-7", STAMP, "timeout"),
        receivers.NotPublished("report-7", STAMP, "the copy may be outdated"),
        zkfence.LockTimeout("reports/7", 5.0),
        zkfence.LockLost("reports/7", "session over"),
        zkfence.NamespaceDamaged("/zkfence/epoch", "why"),
        zkfence.EpochExhausted("/zkfence"),
        zkfence.ForeignNode("/zkfence/locks/a/1/x-0000000001"),
        zkfence.GrantReleased("a"),
        zkfence.ForkedError("a"),
        zkfence.ForkedError(""),
        zkfence.LockCancelled("a"),
        zkfence.NoAnswer("a", 5.0),
        zkfence.NotConnected("why"),
        zkfence.AccessDenied("why", path="/zkfence"),
        zkfence.MissingChroot(),
        zkfence.MixedKinds("a", "/path"),
        zkfence.TooManyLocks("a", 7),
        zkfence.WouldDeadlock("a", "token 1.1"),
        EtcdFailed("why", 3),
        receivers.TurnHeld(STAMP.token),
        receivers.StoreFailed("report-7", "report-7: why"),
        receivers.TransactionEnded("report-7", committed=True),
    ]


@pytest.mark.parametrize("error", examples(), ids=lambda error: type(error).__name__)
def test_errors_survive_pickling(error: ZkfenceError) -> None:
    again = pickle.loads(pickle.dumps(error))
    assert type(again) is type(error)
    assert str(again) == str(error)
    assert again.__dict__ == error.__dict__


@pytest.mark.slow
@pytest.mark.parametrize("error", examples(), ids=lambda error: type(error).__name__)
def test_errors_keep_class_and_message_in_celery_json_results(error: ZkfenceError) -> None:
    from celery import Celery

    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:
        app.backend.mark_as_failure("task", error)
        again = app.backend.get_task_meta("task")["result"]
    assert (type(again), again.args) == (type(error), (str(error),))
    assert not any(getattr(again, name) for name in vars(error)), "attributes are empty, not missing or wrong"


def test_lock_name_argument_is_not_mistaken_for_message() -> None:
    assert zkfence.GrantReleased("token").lock_name == "token"


def test_stale_token_error_exposes_both_tokens() -> None:
    error = receivers.StaleToken("report-7", STAMP, MARK)
    assert "1.41" in str(error)
    assert "1.42" in str(error)
    assert (error.resource, error.stamp, error.mark) == ("report-7", STAMP, MARK)


@pytest.mark.parametrize(
    ("epoch", "above"), [(7, "1000007.0"), (3_000_000_000, "3001000000.0"), (2**32 - 1, "4294967295.41")]
)
def test_repair_commands_add_margin_wherever_it_fits(epoch: int, above: str) -> None:
    mark = Mark(Token.of(epoch, 41), None, "lost/reports/7", "guid-b")
    for error in (
        receivers.TokenRegressed("report-7", STAMP, mark),
        receivers.TokenRegressed("report-7", STAMP, None, floor=mark.token),
        receivers.WrongNamespace("report-7", STAMP, mark),
    ):
        assert error.command.endswith(f" --above {above}")
        assert "zkfence docs repair" in str(error)
        assert str(error).split("`")[1] == error.command


def test_collision_of_etcd_tokens_does_not_blame_zookeeper() -> None:
    token, lock = Token(41), "etcd-1f/reports/7"
    error = receivers.TokenCollision("report-7", Stamp(token, lock, "a"), Mark(token, None, lock, "b"))
    assert "restored" in str(error)
    assert "ZooKeeper" not in str(error)


def test_unfenced_names_the_remedy_for_a_copied_file_store() -> None:
    assert "`zkfence receiver recover`" in str(receivers.Unfenced("report-7", STAMP, MARK))


def test_errors_do_not_subclass_commonly_retried_builtins() -> None:
    for kind in all_kinds(ZkfenceError):
        assert not issubclass(kind, OSError), kind
        assert not issubclass(kind, RuntimeError), kind


def test_receiver_errors_name_their_resource() -> None:
    assert all("report-7" in str(error) for error in examples() if isinstance(error, ReceiverError))


def test_outcome_unknown_gives_safe_retry_advice() -> None:
    """The message must not suggest an unsafe retry.

    Resending a claim's stamp with a payload would perform a write, and resending an unnumbered change could apply it
    twice.
    """
    counted = receivers.OutcomeUnknown("r", STAMP, "timeout")
    claim = receivers.OutcomeUnknown("r", STAMP, "timeout", claiming=True)
    foreign = receivers.OutcomeUnknown("r", Stamp(Token(7)), "timeout")
    assert "send the same payload again" in str(counted)
    assert "claim again" in str(claim)
    assert "payload" not in str(claim)
    assert "do not send it again" in str(foreign)
