"""S3Receiver when answers are lost, late, wrong or come twice: decided by reading again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from botocore.awsrequest import AWSPreparedRequest, AWSResponse

from zkfence_receivers import OutcomeUnknown, StaleToken, StoreBusy, StoreFailed
from zkfence_receivers._object_store._pointer import HISTORY
from zkfence_receivers.testing import LocalMoto

from .tools.bench import Bucket, stamp
from .tools.wire import Handler, Raw, Wire, answer, silence

POINTER, BODY = "/pointer.json", "/body/"


@pytest.fixture
def moto(zkfence_moto: LocalMoto) -> Iterator[Bucket]:
    # boto3 does not try again by itself here: each try is ours, and is seen.
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 1})) as bucket:
        yield bucket


@pytest.fixture
def patient(zkfence_moto: LocalMoto) -> Iterator[Bucket]:
    """Its boto3 tries again by itself."""
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 3, "mode": "standard"})) as bucket:
        yield bucket


@pytest.fixture
def wire(moto: Bucket) -> Iterator[Wire]:
    with closing(Wire(moto.client)) as wire:
        yield wire


@pytest.fixture
def other(zkfence_moto: LocalMoto, moto: Bucket) -> Iterator[Bucket]:
    """Somebody else at the same keys, on a wire of his own."""
    with closing(Bucket(zkfence_moto)) as bucket:
        bucket.prefix = moto.prefix
        bucket.store = bucket.receiver(durability="asserted")
        yield bucket


def applied_but(wire: Wire, told: Handler, *meanwhile: Callable[[], object]) -> Handler:
    """The server does it, then something else happens, and what the client is told is another thing."""

    def handle(request: AWSPreparedRequest) -> AWSResponse | None:
        assert wire.send(request).status_code == 200
        for step in meanwhile:
            step()
        return told(request)

    return handle


def instead(told: Handler, *meanwhile: Callable[[], object]) -> Handler:
    """The server never gets it."""

    def handle(request: AWSPreparedRequest) -> AWSResponse | None:
        for step in meanwhile:
            step()
        return told(request)

    return handle


TOLD = {
    "412 as 200": lambda _: AWSResponse("http://test", 200, {}, Raw(b"")),  # a bug of older botocore
    "409": lambda _: answer(409, "ConditionalRequestConflict"),
    "412": lambda _: answer(412, "PreconditionFailed"),
    "500": lambda _: answer(500, "InternalError"),
    "503": lambda _: answer(503, "SlowDown"),
    "nothing": silence,
}
ACTIONS: dict[str, Callable[[Bucket], object]] = {
    "write": lambda bucket: bucket.store.apply_stamped("r", b"new", stamp(8)),
    "delete": lambda bucket: bucket.store.apply_stamped("r", None, stamp(8)),
    "claim": lambda bucket: bucket.store.claim("r", stamp(8)),
}


@pytest.mark.parametrize("told", TOLD)
@pytest.mark.parametrize("action", ACTIONS)
def test_an_applied_change_whose_answer_was_lost_is_found_and_not_made_again(
    moto: Bucket, wire: Wire, told: str, action: str
) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.meddling("PutObject", POINTER, applied_but(wire, TOLD[told])):
        ACTIONS[action](moto)
    assert moto.pointer()["mark"]["token"] == "8"
    assert len(moto.pointer()["history"]) == 4  # nothing, two of token 7, and one of token 8
    assert moto.data() == {"write": b"new", "delete": None, "claim": b"old"}[action]


@pytest.mark.parametrize("told", TOLD)
def test_a_change_that_never_arrived_is_sent_again(moto: Bucket, wire: Wire, told: str) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.meddling("PutObject", POINTER, TOLD[told], TOLD[told]) as met:
        assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert len(met) == 2
    assert (moto.data(), len(moto.bodies())) == (b"new", 1)


def test_a_copy_that_lands_late_changes_nothing_any_more(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    late: list[AWSPreparedRequest] = []
    with wire.meddling("PutObject", POINTER, lambda request: late.append(request) or silence(request)):
        moto.store.apply_stamped("r", b"new", stamp(8))
    moto.store.apply_stamped("r", b"newer", stamp(8, 2))
    pointer = moto.pointer()
    assert wire.send(late[0]).status_code == 412
    assert moto.pointer() == pointer


def test_an_applied_write_that_was_overtaken_at_once_was_applied(moto: Bucket, wire: Wire, other: Bucket) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    overtake = applied_but(wire, silence, lambda: other.store.claim("r", stamp(9)))
    with wire.meddling("PutObject", POINTER, overtake):
        assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert moto.data() == b"new"


def test_a_write_that_lost_against_a_newer_holder_is_refused_for_certain(
    moto: Bucket, wire: Wire, other: Bucket
) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    lost = instead(silence, lambda: other.store.apply_stamped("r", b"theirs", stamp(9)))
    with wire.meddling("PutObject", POINTER, lost), pytest.raises(StaleToken):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == b"theirs"
    assert len(moto.bodies()) == 1


@pytest.mark.parametrize("applied", [True, False])
def test_a_write_that_too_much_has_followed_is_unknown(moto: Bucket, wire: Wire, other: Bucket, applied: bool) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))

    def many() -> None:
        for op in range(1, HISTORY + 2):
            other.store.claim("r", stamp(9, op))

    handler = applied_but(wire, silence, many) if applied else instead(silence, many)
    with wire.meddling("PutObject", POINTER, handler), pytest.raises(OutcomeUnknown):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == (b"new" if applied else b"old")


def test_a_lost_race_is_judged_anew(moto: Bucket, wire: Wire, other: Bucket) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    race = instead(lambda _: None, lambda: other.store.claim("r", stamp(8)))
    with wire.meddling("PutObject", POINTER, race):
        moto.store.apply_stamped("r", b"new", stamp(9))
    assert moto.data() == b"new"
    race = instead(lambda _: None, lambda: other.store.claim("r", stamp(11)))
    with wire.meddling("PutObject", POINTER, race), pytest.raises(StaleToken):
        moto.store.apply_stamped("r", b"late", stamp(10))
    assert (moto.data(), len(moto.bodies())) == (b"new", 1)


def test_a_first_write_that_ends_in_the_middle_keeps_nobody_out(moto: Bucket, wire: Wire) -> None:
    def interrupt(request: AWSPreparedRequest) -> AWSResponse | None:
        raise KeyboardInterrupt

    with wire.meddling("PutObject", BODY, applied_but(wire, interrupt)), pytest.raises(KeyboardInterrupt):
        moto.store.apply_stamped("r", b"data", stamp(7))
    assert len(moto.bodies()) == 1
    assert moto.store.claim("r", stamp(8)).read() is None
    assert moto.store.sweep("r") == 1


def test_of_two_first_claims_one_is_judged_anew(moto: Bucket, wire: Wire, other: Bucket) -> None:
    race = instead(lambda _: None, lambda: other.store.apply_stamped("r", b"theirs", stamp(8)))
    with wire.meddling("PutObject", POINTER, race), pytest.raises(StaleToken):
        moto.store.claim("r", stamp(7))


def test_a_store_that_never_answers_a_write_leaves_it_unknown_and_keeps_its_body(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    hasty = moto.receiver(durability="asserted", timeout=0)
    late: list[AWSPreparedRequest] = []
    with (
        wire.meddling("PutObject", POINTER, lambda request: late.append(request) or silence(request)),
        pytest.raises(OutcomeUnknown) as caught,
    ):
        hasty.apply_stamped("r", b"new", stamp(8))
    assert len(moto.bodies()) == 2
    assert wire.send(late[0]).status_code == 200  # it lands after all
    assert moto.data() == b"new"
    assert moto.store.apply_stamped("r", b"new", caught.value.stamp).duplicate


def test_a_write_that_is_sent_again_after_an_unknown_outcome_is_applied_once(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    hasty = moto.receiver(durability="asserted", timeout=0)
    late: list[AWSPreparedRequest] = []
    with (
        wire.meddling("PutObject", POINTER, lambda request: late.append(request) or silence(request)),
        pytest.raises(OutcomeUnknown),
    ):
        hasty.apply_stamped("r", b"new", stamp(8))
    with wire.meddling("PutObject", POINTER, lambda request: wire.send(late[0]) and None):  # it lands just before
        assert moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert moto.data() == b"new"


def test_conflicts_without_end_are_busy_and_leave_nothing(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    hasty = moto.receiver(durability="asserted", timeout=0)
    with wire.meddling("PutObject", POINTER, *[TOLD["409"]] * 99), pytest.raises(StoreBusy):
        hasty.apply_stamped("r", b"new", stamp(8))
    assert (moto.data(), len(moto.bodies())) == (b"old", 1)
    assert moto.pointer()["mark"]["token"] == "7"


@pytest.mark.parametrize(
    ("status", "code", "said"),
    [
        (403, "AccessDenied", "s3:ListBucket"),
        (403, "SignatureDoesNotMatch", "secret key"),
        (404, "NoSuchBucket", "create it"),
        (400, "ExpiredToken", "expired"),
    ],
)
@pytest.mark.parametrize("part", [POINTER, BODY])
def test_what_the_store_will_not_do_is_said_at_once_and_nothing_was_changed(
    moto: Bucket, wire: Wire, part: str, status: int, code: str, said: str
) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.meddling("PutObject", part, *[lambda _: answer(status, code)] * 9) as met,
        pytest.raises(StoreFailed, match=said),
    ):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert len(met) == 1
    assert (moto.data(), len(moto.bodies())) == (b"old", 1)
    assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate  # it was not applied


def test_a_body_that_cannot_be_written_changes_nothing(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.meddling("PutObject", BODY, applied_but(wire, TOLD["500"])), pytest.raises(StoreFailed):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert (moto.data(), len(moto.bodies())) == (b"old", 1)
    assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate


def test_a_store_that_is_busy_is_asked_again(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.meddling("GetObject", POINTER, TOLD["503"], TOLD["503"]) as reading,
        wire.meddling("PutObject", BODY, TOLD["503"], applied_but(wire, TOLD["503"])) as writing,
    ):
        assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert (len(reading), len(writing)) == (2, 2)
    assert (moto.data(), len(moto.bodies())) == (b"new", 1)


@pytest.mark.parametrize(("part", "error", "reads"), [(BODY, StoreFailed, 1), (POINTER, OutcomeUnknown, 2)])
def test_a_store_that_hangs_is_not_asked_again_and_again(
    moto: Bucket, wire: Wire, part: str, error: type[Exception], reads: int
) -> None:
    """boto3 has repeated it already. There is one look whether the new pointer has arrived."""
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.meddling("PutObject", part, *[silence] * 9) as written,
        wire.meddling("GetObject", POINTER, lambda _: None, *[silence] * 9) as read,
        wire.meddling("DeleteObject", BODY, *[silence] * 9) as removed,
        pytest.raises(error),
    ):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert (len(written), len(read), len(removed)) == (1, reads, 0)


def test_an_interruption_keeps_the_body_that_may_be_needed(moto: Bucket, wire: Wire) -> None:
    def interrupt(request: AWSPreparedRequest) -> AWSResponse | None:
        raise KeyboardInterrupt

    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.meddling("PutObject", POINTER, applied_but(wire, interrupt)), pytest.raises(KeyboardInterrupt):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == b"new"


@pytest.mark.parametrize("told", ["412", "500", "nothing"])
def test_what_boto3_itself_sends_twice_is_applied_once(patient: Bucket, told: str) -> None:
    patient.store.apply_stamped("r", b"old", stamp(7))
    with (
        closing(Wire(patient.client)) as wire,
        wire.meddling("PutObject", POINTER, applied_but(wire, TOLD[told])) as met,
    ):
        assert not patient.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert met
    assert (patient.data(), len(patient.bodies())) == (b"new", 1)
    assert len(patient.pointer()["history"]) == 4


def test_a_read_that_a_newer_write_overtakes_reads_again(moto: Bucket, wire: Wire, other: Bucket) -> None:
    handle = moto.store.claim("r", stamp(7))
    handle.write(b"old")
    overtake = instead(lambda _: None, lambda: other.store.apply_stamped("r", b"new", stamp(7, 9)))
    with wire.meddling("GetObject", BODY, overtake):
        assert handle.read() == b"new"
    overtake = instead(lambda _: None, lambda: other.store.apply_stamped("r", b"theirs", stamp(8)))
    with wire.meddling("GetObject", BODY, overtake), pytest.raises(StaleToken):
        handle.read()


def test_a_read_without_an_answer_has_changed_nothing(moto: Bucket, wire: Wire) -> None:
    handle = moto.store.claim("r", stamp(7))
    with wire.meddling("GetObject", POINTER, silence), pytest.raises(StoreFailed, match="nothing was changed"):
        handle.read()
    with wire.meddling("GetObject", POINTER, silence), pytest.raises(StoreFailed, match="nothing was changed"):
        handle.write(b"data")


def test_a_plain_object_that_changes_while_it_is_adopted_is_taken_as_it_is_then(
    moto: Bucket, wire: Wire, other: Bucket
) -> None:
    moto.put("r", b"old")
    change = instead(lambda _: None, lambda: other.put("r", b"changed"))
    with wire.meddling("CopyObject", BODY, change):
        assert moto.store.adopt("r", stamp(7)).read() == b"changed"


def test_a_refusal_of_boto3s_second_copy_says_nothing_about_the_first(patient: Bucket) -> None:
    patient.store.apply_stamped("r", b"old", stamp(7))
    denied: Handler = lambda _: answer(403, "AccessDenied")  # noqa: E731
    with (
        closing(Wire(patient.client)) as wire,
        wire.meddling("PutObject", POINTER, TOLD["500"], denied),
        pytest.raises(OutcomeUnknown),
    ):
        patient.store.apply_stamped("r", b"new", stamp(8))
    assert len(patient.bodies()) == 2
