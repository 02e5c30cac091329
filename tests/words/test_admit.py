"""Tests for `admit()`: the shared test vectors, and properties that hold for every mark and stamp."""

import json
from dataclasses import replace
from importlib.resources import files
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkfence_receivers.words import (
    CLAIMS,
    MAX_OP,
    MAX_TOKEN,
    Action,
    InvalidToken,
    Mark,
    Mode,
    Stamp,
    Token,
    Verdict,
    admit,
    digest_of,
    refusal,
    with_reply,
)

TABLE = json.loads(files("zkfence_receivers").joinpath("admit_vectors.json").read_text(encoding="utf-8"))
VECTORS = TABLE["vectors"]


def read_mark(fields: dict[str, Any] | None) -> Mark | None:
    return None if fields is None else Mark.from_json(json.dumps(fields), "the vector's resource")


def test_admit_matches_test_vectors() -> None:
    for vector in [*VECTORS, *TABLE["floor_vectors"]]:
        floor = Token.parse(vector["floor"]) if "floor" in vector else None
        mark, stamp = read_mark(vector["mark"]), Stamp.from_json(json.dumps(vector["stamp"]))
        action = Action(vector["action"])
        assert digest_of(action, vector["payload"].encode()) == vector["digest"], vector["name"]
        decision = admit(mark, stamp, action, vector["digest"], data_present=vector["data_present"], floor=floor)
        assert (decision.verdict, decision.mark) == (vector["verdict"], read_mark(vector["after"])), vector["name"]


def test_vectors_cover_all_verdicts_actions_and_modes() -> None:
    assert TABLE["v"] == 1
    assert {vector["verdict"] for vector in VECTORS} == set(Verdict)
    assert {(vector["action"], vector["stamp"]["mode"]) for vector in VECTORS} >= {
        (action, mode) for action in Action for mode in Mode
    }
    assert len({vector["name"] for vector in VECTORS}) == len(VECTORS)


@pytest.mark.parametrize("text", TABLE["invalid_tokens"])
def test_invalid_token_vectors_are_rejected(text: str) -> None:
    with pytest.raises(InvalidToken):
        Token.parse(text)
    with pytest.raises(InvalidToken):
        Stamp.from_json(json.dumps({"v": 1, "token": text}))


@pytest.mark.parametrize("value", [0, -1, 2**63, True, False, 1.0, "7", None, b"7", float("nan")])
def test_stamp_rejects_non_integer_or_out_of_range_token(value: Any) -> None:
    with pytest.raises(InvalidToken):
        Stamp(value)


# Small value ranges make equal, adjacent and out-of-order values likely.
tokens = st.one_of(st.integers(1, 6), st.sampled_from([2**53, 2**53 + 1, MAX_TOKEN - 1, MAX_TOKEN])).map(Token)
locks = st.sampled_from(["", "n/a", "n/b", "m/a"])
holders = st.sampled_from(["", "guid-a", "guid-b"])
payloads = st.sampled_from([b"", b"one", b"two"])
actions = st.sampled_from(Action)
stamps = st.builds(
    Stamp,
    token=tokens,
    lock=locks,
    holder=holders,
    mode=st.sampled_from(Mode),
    op=st.none() | st.integers(1, 4) | st.just(MAX_OP),
)
requests = st.tuples(actions, payloads, stamps)


@st.composite
def marks(draw: st.DrawFn) -> Mark:
    token = draw(tokens)
    written = draw(st.none() | tokens.filter(lambda value: value <= token))
    op = draw(st.integers(0, 4))
    digest = digest_of(draw(actions), draw(payloads)) if op else ""
    return Mark(token, written, draw(locks), draw(holders), op, digest, draw(st.sampled_from([b"", b"1", None])))


def decide(mark: Mark | None, request: tuple[Action, bytes, Stamp], *, data: bool) -> tuple[Verdict, Mark | None]:
    action, payload, stamp = request
    decision = admit(mark, stamp, action, digest_of(action, payload), data_present=data)
    return decision.verdict, decision.mark


@given(st.none() | marks(), requests, st.booleans())
def test_request_that_is_not_admitted_leaves_mark_unchanged(
    mark: Mark | None, request: tuple[Action, bytes, Stamp], data: bool
) -> None:
    verdict, after = decide(mark, request, data=data)
    if verdict is not Verdict.ADMITTED:
        assert after == mark
    error = refusal(verdict, "r", request[2], mark)
    assert (error is None) == (verdict in (Verdict.ADMITTED, Verdict.DUPLICATE))


@given(st.none() | marks(), st.lists(st.tuples(requests, st.booleans()), max_size=12))
def test_marks_are_monotonic_and_keep_their_lock(
    mark: Mark | None, sequence: list[tuple[tuple[Action, bytes, Stamp], bool]]
) -> None:
    for request, data in sequence:
        _, after = decide(mark, request, data=data)
        if mark is not None:
            assert after is not None
            assert after.token >= mark.token
            assert (after.written or 0) >= (mark.written or 0)
            assert after.lock == mark.lock
            assert after.op >= mark.op or after.token > mark.token
        if after is not None:
            assert (after.written or 0) <= after.token
        mark = after


@given(st.none() | marks(), requests, st.booleans())
def test_admitted_change_is_recorded_in_mark(
    mark: Mark | None, request: tuple[Action, bytes, Stamp], data: bool
) -> None:
    action, payload, stamp = request
    verdict, after = decide(mark, request, data=data)
    if verdict is not Verdict.ADMITTED or action is Action.READ:
        return
    if stamp.mode is Mode.WRITE:
        assert after is not None
        assert mark is None or stamp.token >= mark.token
        assert (after.token, after.holder) == (stamp.token, stamp.holder)
        if stamp.op is not None:
            assert (after.op, after.digest) == (stamp.op, digest_of(action, payload))
        if action not in CLAIMS:
            assert after.written == stamp.token
    else:
        assert action in CLAIMS
        assert after is not None
        assert after.token >= stamp.token
        assert after.written == (mark.written if mark else None)


@given(st.none() | marks(), requests, st.booleans(), st.lists(requests, max_size=6))
def test_numbered_change_is_admitted_at_most_once(
    mark: Mark | None, request: tuple[Action, bytes, Stamp], data: bool, between: list[tuple[Action, bytes, Stamp]]
) -> None:
    _, _, stamp = request
    verdict, after = decide(mark, request, data=data)
    if verdict is not Verdict.ADMITTED or stamp.op is None or stamp.mode is Mode.READ or request[0] is Action.READ:
        return
    assert decide(after, request, data=True) == (Verdict.DUPLICATE, after)
    for other in between:
        _, after = decide(after, other, data=True)
    again, untouched = decide(after, request, data=True)
    assert again is not Verdict.ADMITTED
    assert untouched == after


@given(marks(), requests)
def test_data_present_argument_is_ignored_if_mark_exists(mark: Mark, request: tuple[Action, bytes, Stamp]) -> None:
    assert decide(mark, request, data=True) == decide(mark, request, data=False)


@given(st.none() | marks(), requests, st.booleans())
def test_readers_cannot_write_and_reads_leave_mark_unchanged(
    mark: Mark | None, request: tuple[Action, bytes, Stamp], data: bool
) -> None:
    action, payload, stamp = request
    verdict, _ = decide(mark, (action, payload, replace(stamp, mode=Mode.READ)), data=data)
    if action in (Action.WRITE, Action.DELETE):
        assert verdict is not Verdict.ADMITTED
        assert verdict is not Verdict.DUPLICATE
    if action is Action.READ:
        assert decide(mark, request, data=data)[1] == mark


@given(marks(), requests, st.integers(0, 300))
def test_only_small_replies_of_numbered_requests_are_stored(
    mark: Mark, request: tuple[Action, bytes, Stamp], size: int
) -> None:
    stamp = request[2]
    kept = with_reply(mark, stamp, b"x" * size).reply
    assert kept == (mark.reply if stamp.op is None else b"x" * size if size <= 256 else None)
