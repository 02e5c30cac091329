"""Tests for `Stamps`, which assigns unique op numbers to a grant's requests on a resource."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from zkfence_receivers import InvalidStamp, MemoryReceiver, Mode, OutOfOrder, Reply, Stamp, Token
from zkfence_receivers._request import Request
from zkfence_receivers.words import MAX_OP, StampedClaimant, Stamps


def test_op_numbers_are_unique_and_consecutive() -> None:
    stamps = Stamps(Stamp(Token(7), op=1))
    with ThreadPoolExecutor(8) as threads:
        taken = list(threads.map(lambda _: stamps.take().op, range(500)))
    assert sorted(op for op in taken if op is not None) == list(range(1, 501))


def test_reads_and_unnumbered_stamps_consume_no_op() -> None:
    stamps = Stamps(Stamp(Token(7), op=4))
    assert (stamps.reading().op, stamps.reading().mode) == (None, Mode.READ), "a read stamp must not allow writes"
    assert stamps.take().op == 4
    foreign = Stamps(Stamp(Token(7)))
    assert foreign.take().op is None
    assert foreign.take().op is None


class ConcurrencyTrackingStore(MemoryReceiver):
    """A store that records the maximum number of concurrent requests."""

    def __init__(self) -> None:
        super().__init__()
        self.max_in_flight = 0
        self._in_flight = 0
        self.during: Callable[[], None] = lambda: None

    def perform(self, request: Request) -> Reply:
        self._in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self._in_flight)
        try:
            self.during()
            return super().perform(request)
        finally:
            self._in_flight -= 1


def test_requests_of_one_grant_are_serialized_across_handles() -> None:
    store = ConcurrencyTrackingStore()

    class Grant:
        counter = Stamps(Stamp(Token(7), op=1))

        def stamps(self, resource: str) -> Stamps:
            return self.counter

    store.during = lambda: time.sleep(0.0001)  # yield the GIL, so that unserialized requests would overlap
    handles = [store.claim("r", Grant()) for _ in range(4)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: handles[number % 4].write(b"%d" % number), range(400)))
    assert store.max_in_flight == 1
    mark = store.mark("r")
    assert mark is not None
    assert mark.op == 404


def test_op_of_failed_request_is_not_reused() -> None:
    store = ConcurrencyTrackingStore()
    handle = store.claim("r", Stamp(Token(7), op=1))

    def fail() -> None:
        raise RuntimeError

    store.during = fail
    with pytest.raises(RuntimeError):
        handle.write(b"1")
    store.during = lambda: None
    handle.write(b"2")
    mark = store.mark("r")
    assert mark is not None
    assert mark.op == 3


def test_expired_grant_fails_without_waiting_for_request_lock() -> None:
    """In a forked child, the thread that holds the request lock does not exist and would never release it."""
    stamps = Stamps(Stamp(Token(7), op=1), lambda: (_ for _ in ()).throw(RuntimeError("over")))

    class Grant:
        def stamps(self, resource: str) -> Stamps:
            return stamps

    with stamps.turn, pytest.raises(RuntimeError, match="over"):
        MemoryReceiver().claim("r", Grant())


def test_taking_op_beyond_max_op_raises() -> None:
    stamps = Stamps(Stamp(Token(7), op=MAX_OP))
    assert stamps.take().op == MAX_OP
    with pytest.raises(InvalidStamp):
        stamps.take()


def test_expired_grant_consumes_no_op() -> None:
    expired = False

    def check() -> None:
        if expired:
            raise RuntimeError("over")

    stamps = Stamps(Stamp(Token(7), op=1), check)
    assert stamps.take().op == 1
    expired = True
    for take in (stamps.take, stamps.claiming, stamps._reserve, stamps.reading):
        with pytest.raises(RuntimeError, match="over"):
            take()
    expired = False  # make the grant valid again, so that the counter can be checked
    assert stamps.take().op == 2


def test_claim_with_stamp_continues_its_numbering_and_cannot_be_repeated() -> None:
    store = MemoryReceiver()
    stamp = Stamp(Token(7), "n/l", "h", Mode.WRITE, 5)
    report = store.claim("report", stamp)
    report.write(b"x")
    mark = store.mark("report")
    assert mark is not None
    assert mark.op == 6
    with pytest.raises(OutOfOrder):
        store.claim("report", stamp)
    assert StampedClaimant(stamp).stamps("report").take() == stamp


@pytest.mark.parametrize("claimant", [7, Token(7), None, "7"])
def test_claim_requires_grant_or_stamp(claimant: object) -> None:
    store = MemoryReceiver()
    with pytest.raises(TypeError, match=r"Grant or a Stamp.*with lock as grant"):
        store.claim("report", claimant)  # type: ignore[arg-type]
    assert store.mark("report") is None
