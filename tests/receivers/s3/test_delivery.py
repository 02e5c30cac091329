"""S3Receiver resolves lost, late, wrong and duplicate responses by rereading the pointer."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from botocore.awsrequest import AWSPreparedRequest, AWSResponse

from zkfence_receivers import OutcomeUnknown, StaleToken, StoreBusy, StoreFailed
from zkfence_receivers._object_store._pointer import HISTORY
from zkfence_receivers.testing import LocalMoto

from .tools.bucket import Bucket, stamp
from .tools.wire import Handler, Raw, Wire, error_response, time_out

POINTER, BODY = "/pointer.json", "/body/"


@pytest.fixture
def moto(zkfence_moto: LocalMoto) -> Iterator[Bucket]:
    # Disable boto3's retries, so that every attempt comes from the receiver.
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 1})) as bucket:
        yield bucket


@pytest.fixture
def retrying(zkfence_moto: LocalMoto) -> Iterator[Bucket]:
    """Yield a bucket whose client has boto3's retries enabled."""
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 3, "mode": "standard"})) as bucket:
        yield bucket


@pytest.fixture
def wire(moto: Bucket) -> Iterator[Wire]:
    with closing(Wire(moto.client)) as wire:
        yield wire


@pytest.fixture
def other(zkfence_moto: LocalMoto, moto: Bucket) -> Iterator[Bucket]:
    """Yield a second client for the same prefix, whose requests are not intercepted."""
    with closing(Bucket(zkfence_moto)) as bucket:
        bucket.prefix = moto.prefix
        bucket.store = bucket.receiver(durability="asserted")
        yield bucket


def forward_then(wire: Wire, respond: Handler, *steps: Callable[[], object]) -> Handler:
    """Return a handler that forwards the request, runs ``steps``, and then fakes the response with ``respond``."""

    def handle(request: AWSPreparedRequest) -> AWSResponse | None:
        assert wire.send(request).status_code == 200
        for step in steps:
            step()
        return respond(request)

    return handle


def respond_after(respond: Handler, *steps: Callable[[], object]) -> Handler:
    """Return a handler that runs ``steps`` and then calls ``respond``, without forwarding the request first."""

    def handle(request: AWSPreparedRequest) -> AWSResponse | None:
        for step in steps:
            step()
        return respond(request)

    return handle


FAULTS = {
    # older botocore versions can report a 412 as 200
    "412 as 200": lambda _: AWSResponse("http://test", 200, {}, Raw(b"")),
    "409": lambda _: error_response(409, "ConditionalRequestConflict"),
    "412": lambda _: error_response(412, "PreconditionFailed"),
    "500": lambda _: error_response(500, "InternalError"),
    "503": lambda _: error_response(503, "SlowDown"),
    "nothing": time_out,
}
ACTIONS: dict[str, Callable[[Bucket], object]] = {
    "write": lambda bucket: bucket.store.apply_stamped("r", b"new", stamp(8)),
    "delete": lambda bucket: bucket.store.apply_stamped("r", None, stamp(8)),
    "claim": lambda bucket: bucket.store.claim("r", stamp(8)),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("action", ACTIONS)
def test_applied_change_with_lost_response_is_not_repeated(moto: Bucket, wire: Wire, fault: str, action: str) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.intercept("PutObject", POINTER, forward_then(wire, FAULTS[fault])):
        ACTIONS[action](moto)
    assert moto.pointer()["mark"]["token"] == "8"
    assert len(moto.pointer()["history"]) == 4  # the initial entry, two for token 7 and one for token 8
    assert moto.data() == {"write": b"new", "delete": None, "claim": b"old"}[action]


@pytest.mark.parametrize("fault", FAULTS)
def test_lost_request_is_retried(moto: Bucket, wire: Wire, fault: str) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.intercept("PutObject", POINTER, FAULTS[fault], FAULTS[fault]) as intercepted:
        assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert len(intercepted) == 2
    assert (moto.data(), len(moto.bodies())) == (b"new", 1)


def test_delayed_duplicate_request_changes_nothing(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    late: list[AWSPreparedRequest] = []
    with wire.intercept("PutObject", POINTER, lambda request: late.append(request) or time_out(request)):
        moto.store.apply_stamped("r", b"new", stamp(8))
    moto.store.apply_stamped("r", b"newer", stamp(8, 2))
    pointer = moto.pointer()
    assert wire.send(late[0]).status_code == 412
    assert moto.pointer() == pointer


def test_lost_response_is_resolved_despite_newer_claim(moto: Bucket, wire: Wire, other: Bucket) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    overtake = forward_then(wire, time_out, lambda: other.store.claim("r", stamp(9)))
    with wire.intercept("PutObject", POINTER, overtake):
        assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert moto.data() == b"new"


def test_lost_request_then_newer_write_raises_stale_token(moto: Bucket, wire: Wire, other: Bucket) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    lost = respond_after(time_out, lambda: other.store.apply_stamped("r", b"theirs", stamp(9)))
    with wire.intercept("PutObject", POINTER, lost), pytest.raises(StaleToken):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == b"theirs"
    assert len(moto.bodies()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("applied", [True, False])
def test_outcome_is_unknown_if_pointer_history_overflows(
    moto: Bucket, wire: Wire, other: Bucket, applied: bool
) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))

    def many() -> None:
        for op in range(1, HISTORY + 2):
            other.store.claim("r", stamp(9, op))

    handler = forward_then(wire, time_out, many) if applied else respond_after(time_out, many)
    with wire.intercept("PutObject", POINTER, handler), pytest.raises(OutcomeUnknown):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == (b"new" if applied else b"old")


def test_token_is_rechecked_after_write_conflict(moto: Bucket, wire: Wire, other: Bucket) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    race = respond_after(lambda _: None, lambda: other.store.claim("r", stamp(8)))
    with wire.intercept("PutObject", POINTER, race):
        moto.store.apply_stamped("r", b"new", stamp(9))
    assert moto.data() == b"new"
    race = respond_after(lambda _: None, lambda: other.store.claim("r", stamp(11)))
    with wire.intercept("PutObject", POINTER, race), pytest.raises(StaleToken):
        moto.store.apply_stamped("r", b"late", stamp(10))
    assert (moto.data(), len(moto.bodies())) == (b"new", 1)


@pytest.mark.parametrize(("token", "error"), [(9, StaleToken), (8, StoreBusy)])
def test_conflict_after_the_timeout_is_reported_as_stale_if_it_is(moto, wire, other, token, error):
    moto.store.apply_stamped("r", b"old", stamp(7))
    race = respond_after(lambda _: None, lambda: other.store.claim("r", stamp(token)))
    with wire.intercept("PutObject", POINTER, race), pytest.raises(error):
        moto.receiver(durability="asserted", timeout=0).apply_stamped("r", b"new", stamp(8, 2))
    assert (moto.data(), len(moto.bodies())) == (b"old", 1)


def test_interrupted_first_write_does_not_block_claims(moto: Bucket, wire: Wire) -> None:
    def interrupt(request: AWSPreparedRequest) -> AWSResponse | None:
        raise KeyboardInterrupt

    with wire.intercept("PutObject", BODY, forward_then(wire, interrupt)), pytest.raises(KeyboardInterrupt):
        moto.store.apply_stamped("r", b"data", stamp(7))
    assert len(moto.bodies()) == 1
    assert moto.store.claim("r", stamp(8)).read() is None
    assert moto.store.sweep("r") == 1


def test_first_claim_is_rechecked_after_conflict(moto: Bucket, wire: Wire, other: Bucket) -> None:
    race = respond_after(lambda _: None, lambda: other.store.apply_stamped("r", b"theirs", stamp(8)))
    with wire.intercept("PutObject", POINTER, race), pytest.raises(StaleToken):
        moto.store.claim("r", stamp(7))


def test_timed_out_write_raises_outcome_unknown_and_keeps_body_object(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    zero_timeout = moto.receiver(durability="asserted", timeout=0)
    late: list[AWSPreparedRequest] = []
    with (
        wire.intercept("PutObject", POINTER, lambda request: late.append(request) or time_out(request)),
        pytest.raises(OutcomeUnknown) as caught,
    ):
        zero_timeout.apply_stamped("r", b"new", stamp(8))
    assert len(moto.bodies()) == 2
    assert wire.send(late[0]).status_code == 200  # the delayed request finally arrives
    assert moto.data() == b"new"
    assert moto.store.apply_stamped("r", b"new", caught.value.stamp).duplicate


def test_timed_out_write_stays_unknown_if_its_retry_is_denied(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    late: list[AWSPreparedRequest] = []
    attempts = (
        lambda request: late.append(request) or time_out(request),
        lambda _: error_response(403, "AccessDenied"),
    )
    with wire.intercept("PutObject", POINTER, *attempts), pytest.raises(OutcomeUnknown):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert wire.send(late[0]).status_code == 200  # the delayed request finally arrives
    assert moto.data() == b"new"


def test_retry_after_unknown_outcome_is_applied_once(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    zero_timeout = moto.receiver(durability="asserted", timeout=0)
    late: list[AWSPreparedRequest] = []
    with (
        wire.intercept("PutObject", POINTER, lambda request: late.append(request) or time_out(request)),
        pytest.raises(OutcomeUnknown),
    ):
        zero_timeout.apply_stamped("r", b"new", stamp(8))
    # The delayed first attempt arrives just before the retry.
    with wire.intercept("PutObject", POINTER, lambda request: wire.send(late[0]) and None):
        assert moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert moto.data() == b"new"


def test_persistent_conflicts_leave_the_outcome_unknown(moto: Bucket, wire: Wire) -> None:
    """The conflicting write can be a proxy's earlier attempt of the same request."""
    moto.store.apply_stamped("r", b"old", stamp(7))
    zero_timeout = moto.receiver(durability="asserted", timeout=0)
    with wire.intercept("PutObject", POINTER, *[FAULTS["409"]] * 99), pytest.raises(OutcomeUnknown):
        zero_timeout.apply_stamped("r", b"new", stamp(8))
    assert (moto.data(), len(moto.bodies()), moto.pointer()["mark"]["token"]) == (b"old", 2, "7")


def test_write_that_a_proxy_resent_keeps_its_body_if_the_pointer_is_unreadable(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.intercept("PutObject", POINTER, forward_then(wire, lambda _: error_response(412, "PreconditionFailed"))),
        wire.intercept("GetObject", POINTER, lambda _: None, time_out),
        pytest.raises(OutcomeUnknown),
    ):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == b"new"


@pytest.mark.slow
@pytest.mark.parametrize(("is_resent", "error"), [(True, OutcomeUnknown), (False, StaleToken)])
def test_conflict_after_many_claims_is_stale_unless_the_write_was_applied(moto, wire, other, is_resent, error):
    moto.store.apply_stamped("r", b"old", stamp(7))

    def many():
        for op in range(1, HISTORY + 2):
            other.store.claim("r", stamp(9, op))

    def conflict(_):
        return error_response(412, "PreconditionFailed")

    handler = forward_then(wire, conflict, many) if is_resent else respond_after(conflict, many)
    with wire.intercept("PutObject", POINTER, handler), pytest.raises(error):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == (b"new" if is_resent else b"old")


@pytest.mark.parametrize(
    ("status", "code", "message"),
    [
        (403, "AccessDenied", "s3:ListBucket"),
        (403, "SignatureDoesNotMatch", "secret key"),
        (404, "NoSuchBucket", "create it"),
        (400, "ExpiredToken", "expired"),
    ],
)
@pytest.mark.parametrize("part", [POINTER, BODY])
def test_permanent_error_is_not_retried_and_changes_nothing(
    moto: Bucket, wire: Wire, part: str, status: int, code: str, message: str
) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.intercept("PutObject", part, *[lambda _: error_response(status, code)] * 9) as intercepted,
        pytest.raises(StoreFailed, match=message),
    ):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert len(intercepted) == 1
    assert (moto.data(), len(moto.bodies())) == (b"old", 1)
    assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate  # the failed write was not recorded


def test_failed_body_upload_changes_nothing(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.intercept("PutObject", BODY, forward_then(wire, FAULTS["500"])), pytest.raises(StoreFailed):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert (moto.data(), len(moto.bodies())) == (b"old", 1)
    assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate


def test_throttled_requests_are_retried(moto: Bucket, wire: Wire) -> None:
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.intercept("GetObject", POINTER, FAULTS["503"], FAULTS["503"]) as reading,
        wire.intercept("PutObject", BODY, FAULTS["503"], forward_then(wire, FAULTS["503"])) as writing,
    ):
        assert not moto.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert (len(reading), len(writing)) == (2, 2)
    assert (moto.data(), len(moto.bodies())) == (b"new", 1)


@pytest.mark.parametrize(("part", "error", "reads"), [(BODY, StoreFailed, 1), (POINTER, OutcomeUnknown, 2)])
def test_timeouts_are_not_retried(moto: Bucket, wire: Wire, part: str, error: type[Exception], reads: int) -> None:
    """boto3 already retries timeouts. The receiver only rereads the pointer once to resolve the outcome."""
    moto.store.apply_stamped("r", b"old", stamp(7))
    with (
        wire.intercept("PutObject", part, *[time_out] * 9) as written,
        wire.intercept("GetObject", POINTER, lambda _: None, *[time_out] * 9) as read,
        wire.intercept("DeleteObject", BODY, *[time_out] * 9) as removed,
        pytest.raises(error),
    ):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert (len(written), len(read), len(removed)) == (1, reads, 0)


def test_interrupted_write_does_not_delete_body_object(moto: Bucket, wire: Wire) -> None:
    def interrupt(request: AWSPreparedRequest) -> AWSResponse | None:
        raise KeyboardInterrupt

    moto.store.apply_stamped("r", b"old", stamp(7))
    with wire.intercept("PutObject", POINTER, forward_then(wire, interrupt)), pytest.raises(KeyboardInterrupt):
        moto.store.apply_stamped("r", b"new", stamp(8))
    assert moto.data() == b"new"


@pytest.mark.parametrize("fault", ["412", "500", "nothing"])
def test_boto3_retry_is_applied_once(retrying: Bucket, fault: str) -> None:
    retrying.store.apply_stamped("r", b"old", stamp(7))
    with (
        closing(Wire(retrying.client)) as wire,
        wire.intercept("PutObject", POINTER, forward_then(wire, FAULTS[fault])) as intercepted,
    ):
        assert not retrying.store.apply_stamped("r", b"new", stamp(8)).duplicate
    assert intercepted
    assert (retrying.data(), len(retrying.bodies())) == (b"new", 1)
    assert len(retrying.pointer()["history"]) == 4


def test_read_is_retried_after_concurrent_write(moto: Bucket, wire: Wire, other: Bucket) -> None:
    handle = moto.store.claim("r", stamp(7))
    handle.write(b"old")
    overtake = respond_after(lambda _: None, lambda: other.store.apply_stamped("r", b"new", stamp(7, 9)))
    with wire.intercept("GetObject", BODY, overtake):
        assert handle.read() == b"new"
    overtake = respond_after(lambda _: None, lambda: other.store.apply_stamped("r", b"theirs", stamp(8)))
    with wire.intercept("GetObject", BODY, overtake), pytest.raises(StaleToken):
        handle.read()


def test_pointer_read_timeout_raises_store_failed(moto: Bucket, wire: Wire) -> None:
    handle = moto.store.claim("r", stamp(7))
    with wire.intercept("GetObject", POINTER, time_out), pytest.raises(StoreFailed, match="nothing was changed"):
        handle.read()
    with wire.intercept("GetObject", POINTER, time_out), pytest.raises(StoreFailed, match="nothing was changed"):
        handle.write(b"data")


def test_adopt_picks_up_concurrent_object_change(moto: Bucket, wire: Wire, other: Bucket) -> None:
    moto.put("r", b"old")
    change = respond_after(lambda _: None, lambda: other.put("r", b"changed"))
    with wire.intercept("CopyObject", BODY, change):
        assert moto.store.adopt("r", stamp(7)).read() == b"changed"


def test_rejected_boto3_retry_raises_outcome_unknown(retrying: Bucket) -> None:
    retrying.store.apply_stamped("r", b"old", stamp(7))
    denied: Handler = lambda _: error_response(403, "AccessDenied")  # noqa: E731
    with (
        closing(Wire(retrying.client)) as wire,
        wire.intercept("PutObject", POINTER, FAULTS["500"], denied),
        pytest.raises(OutcomeUnknown),
    ):
        retrying.store.apply_stamped("r", b"new", stamp(8))
    assert len(retrying.bodies()) == 2
