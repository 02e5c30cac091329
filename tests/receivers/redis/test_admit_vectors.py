"""The Lua admission rule, called directly and compared with the shared test vectors and with `admit`."""

import base64
import hashlib
import json
import os
import random
from collections.abc import Iterator
from importlib.resources import files

import pytest
import redis

from tests.tools.tiers import slow
from zkfence_receivers import RedisReceiver
from zkfence_receivers.words import Action, Mark, Mode, Stamp, Token, Verdict, admit, with_reply

from .tools.wire import RESOURCE, Fields, Wire, number, sender, serving, stamp_sender

TABLE = json.loads(files("zkfence_receivers").joinpath("admit_vectors.json").read_text(encoding="utf-8"))
VECTORS = TABLE["vectors"] + TABLE["floor_vectors"]
CALLS = {action: action for action in ("claim", "adopt", "read", "write", "delete")} | {"change": "own"}
DIGEST = "ab" * 32


@pytest.fixture(scope="module", params=["redis, function", *slow("redis, script", "valkey, function")])
def connection(request: pytest.FixtureRequest) -> Iterator[tuple[redis.Redis, bool]]:
    kind, _, how = request.param.partition(", ")
    with serving(kind) as client:
        yield client, how == "script"


@pytest.fixture
def wire(connection: tuple[redis.Redis, bool]) -> Wire:
    client, scripts = connection
    return Wire(client, f"vectors-{os.urandom(6).hex()}", scripts=scripts)


def read_mark(fields: Fields | None) -> Mark | None:
    return None if fields is None else Mark.from_json(json.dumps(fields), RESOURCE)


@pytest.mark.parametrize("action", CALLS)
def test_server_matches_test_vectors(wire: Wire, action: str) -> None:
    base = wire.prefix
    for index, vector in enumerate(vector for vector in VECTORS if vector["action"] == action):
        fresh = Wire(wire.client, f"{base}-{index}", scripts=wire.scripts)
        check_vector(fresh, vector)


def check_vector(wire: Wire, vector: Fields) -> None:
    name, action, stamp = vector["name"], vector["action"], vector["stamp"]
    if vector["mark"] is not None:
        wire.put_mark(vector["mark"])
    if "floor" in vector:
        wire.store._raise_floor("0f3c9a1e/order-", Token.parse(vector["floor"]), all_upgraded=True)
    if vector["data_present"]:
        wire.client.set(wire.data_key, "old")
    op = stamp.get("op")
    response = wire.call(
        CALLS[action],
        mode=stamp["mode"],
        sender=sender(stamp["token"], stamp["lock"], stamp["holder"]),
        number=number(op, vector["digest"]),
        payload="" if action == "change" else vector["payload"],
    )
    data = wire.client.get(wire.data_key)
    before = b"old" if vector["data_present"] else None
    expected = vector["after"]
    if vector["verdict"] == "admitted":
        existed = b"1" if vector["data_present"] else b"0"
        rest = {"read": [before], "delete": [existed]}.get(action, [])
        assert response == [b"admitted", *rest], name
        assert data == {"write": vector["payload"].encode(), "delete": None}.get(action, before), name
        if action == "delete" and op is not None:
            expected = {**expected, "reply": base64.b64encode(existed).decode()}
    else:
        assert response[0] == vector["verdict"].encode(), name
        if vector["mark"] is None and vector["verdict"] == "stale-token":
            assert response[1:] == [None, vector["floor"].encode()], name
        else:
            assert len(response) == (1 if vector["mark"] is None else 2), name
        assert data == before, name
    assert wire.store.mark(RESOURCE) == read_mark(expected), name


def test_server_matches_admit_for_random_requests(wire: Wire) -> None:
    """After each random request, the server's verdict, mark and data must match the Python implementation."""
    rng = random.Random(7)
    tokens = [1, 9, 10, 99, 2**53, 2**53 + 1, 9_999_999_999, 10**10, 10**18, 2**63 - 2, 2**63 - 1]
    for _ in range(25):
        fresh = Wire(wire.client, f"{wire.prefix}-{rng.getrandbits(64):x}", scripts=wire.scripts)
        mark: Mark | None = None
        data: bytes | None = None
        for _ in range(30):
            near = [mark.token] * 3 + [t for t in (mark.token - 1, mark.token + 1) if 0 < t < 2**63] if mark else []
            stamp = Stamp(
                Token(rng.choice([*near, rng.choice(tokens)])),
                rng.choice(["n/l"] * 12 + ["n/m", "m/l", "", "n/ l 3"]),
                rng.choice(["guid a", "guid a"] * 6 + ["guid a 1 x = +", "g\0\né", ""]),
                rng.choice([Mode.WRITE] * 6 + [Mode.READ]),
                rng.choice([None, 1, 2, 3, 4, 2**53 - 1] + ([mark.op + 1] * 6 if mark and mark.op < 2**50 else [])),
            )
            action = rng.choice(list(Action))
            payload = rng.choice(["", "one", "two"])
            digest = hashlib.sha256(f"{action}\0{payload}".encode()).hexdigest()
            decision = admit(mark, stamp, action, digest, data_present=data is not None)
            response = fresh.call(
                CALLS[action], mode=stamp.mode, sender=stamp_sender(stamp), number=number(stamp.op, digest),
                payload=payload,
            )  # fmt: skip
            assert response[0] == decision.verdict.encode(), (mark, stamp, action)
            if decision.verdict is Verdict.ADMITTED:
                after = decision.mark
                if action is Action.READ:
                    assert response[1] == data
                elif action is Action.WRITE:
                    data = payload.encode()
                elif action is Action.DELETE:
                    assert after is not None
                    after, data = with_reply(after, stamp, b"0" if data is None else b"1"), None
                elif action is Action.CHANGE:
                    assert after is not None
                    after = with_reply(after, stamp, payload.encode())
                mark = after
            assert fresh.store.mark(RESOURCE) == mark
            assert fresh.client.get(fresh.data_key) == data


@pytest.mark.parametrize("action", ["claim", "adopt", "read", "write", "delete"])
def test_invalid_token_changes_nothing(wire: Wire, action: str) -> None:
    assert wire.call() == [b"admitted"]
    before = wire.contents()
    for text in [*TABLE["invalid_tokens"], b"7\xff", b"\x00"]:
        verdict = wire.call(action, sender=sender(text), number=f"2 {DIGEST}")[0]
        assert verdict == b"invalid-token" or (verdict == b"invalid-stamp" and " " in text), text
    assert wire.contents() == before


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({"mode": "rw"}, b"invalid-stamp"),
        ({"mode": ""}, b"invalid-stamp"),
        ({"mode": "write++"}, b"invalid-stamp"),
        ({"number": f"0 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"02 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"2.0 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"-2 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"1e3 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"9007199254740992 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"9007199254740993 {DIGEST}"}, b"invalid-stamp"),
        ({"number": f"99999999999999999999 {DIGEST}"}, b"invalid-stamp"),
        ({"number": "2"}, b"invalid-stamp"),
        ({"number": "2 "}, b"invalid-stamp"),
        ({"number": " "}, b"invalid-stamp"),
        ({"number": f"2 {DIGEST} "}, b"invalid-stamp"),
        ({"number": f"2 {DIGEST}a"}, b"invalid-stamp"),
        ({"sender": "7"}, b"invalid-stamp"),
        ({"sender": "7 3 6 n/l guid-"}, b"invalid-stamp"),
        ({"sender": "7 3 6 n/l guid-ab"}, b"invalid-stamp"),
        ({"sender": "7 2 7 n/l guid-a"}, b"invalid-stamp"),
        ({"sender": "7 03 6 n/l guid-a"}, b"invalid-stamp"),
        ({"sender": "7 3 6 n/l_guid-a"}, b"invalid-stamp"),
        ({"sender": "7 9999999999 6 n/l guid-a"}, b"invalid-stamp"),
        ({"sender": f"7 3 6 n/l guid-a 1 {DIGEST} ="}, b"invalid-stamp"),
        ({"sender": "7 3 6 n/l guid-a 1"}, b"invalid-stamp"),
    ],
)
def test_malformed_request_changes_nothing(wire: Wire, changes: dict[str, str], verdict: bytes) -> None:
    assert wire.call() == [b"admitted"]
    before = wire.contents()
    for action in ("write", "claim"):
        assert wire.call(action, **({"number": f"2 {DIGEST}"} | changes))[0] == verdict
    assert wire.contents() == before


@pytest.mark.parametrize("marked", [False, True], ids=["without a mark", "with the sender's mark"])
def test_mismatched_keys_are_rejected(wire: Wire, marked: bool) -> None:
    mark, data = wire.mark_key, wire.data_key
    if marked:
        assert wire.call() == [b"admitted"]
    before = sorted(wire.client.keys(f"{wire.prefix}*")), wire.contents()
    other = f"{wire.prefix}-b:{{{RESOURCE}}}"
    for keys in ([mark, f"{other}:data"], [f"{other}:mark", data], [data, data], [mark, mark], [mark], [], [":mark"]):
        words = ["write", sender("7"), f"2 {DIGEST}", "new"]
        assert wire.raw("write", keys, *words)[0] == b"invalid-request", keys
    assert (sorted(wire.client.keys(f"{wire.prefix}*")), wire.contents()) == before


def test_too_few_arguments_are_rejected(wire: Wire) -> None:
    words: list[str | bytes] = ["write", sender("7"), f"1 {DIGEST}"]
    for count in range(4):
        assert wire.raw("write", [wire.mark_key, wire.data_key], *words[:count])[0] == b"invalid-request"
    assert wire.client.keys(f"{wire.prefix}*") == []


def assert_all_rejected(wire: Wire, reason: bytes) -> None:
    before = wire.contents()
    for action in ("claim", "adopt", "read", "write", "delete", "own"):
        for token in ("7", "99"):
            verdict, why = wire.call(action, sender=sender(token), number=f"2 {DIGEST}")
            assert verdict == b"mark-corrupt"
            assert why is not None
            assert reason in why
    assert wire.contents() == before


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"3 7 3 6 n/l guid-a 1 {DIGEST} = +", b"format is 3"),
        (f"1 7 3 6 n/l guid-a 1 {DIGEST} = +", b"format is 1"),
        ("", b"not a mark"),
        ("7", b"not a mark"),
        ("2", b"not a mark"),
        ("2 ", b"not a mark"),
        (f"2 7 3 9999999999 n/l guid-a 1 {DIGEST} = +", b"not a mark"),
        (f"2 7 3 6 n/l_guid-a 1 {DIGEST} = +", b"not a mark"),
        (f"2 7 03 6 n/l guid-a 1 {DIGEST} = +", b"not a mark"),
        (f"2 7 3 6 n/l guid-a 1 {DIGEST} 7 +", b"not a mark"),
        ("2 7 3 6 n/l guid-a", b"missing"),
        (f"2 7 3 6 n/l guid-a 1 {DIGEST} =", b"missing"),
        (f"2 07 3 6 n/l guid-a 1 {DIGEST} = +", b"token"),
        (f"2 9223372036854775808 3 6 n/l guid-a 1 {DIGEST} = +", b"token"),
        (f"2 7 3 6 n/l guid-a 1 {DIGEST} x +", b"token"),
        (f"2 7 3 6 n/l guid-a 1 {DIGEST} 8 +", b"higher token"),
        (f"2 7 3 6 n/l guid-a 01 {DIGEST} - +", b"request number"),
        (f"2 7 3 6 n/l guid-a 9007199254740992 {DIGEST} - +", b"request number"),
        (f"2 7 3 6 n/l guid-a 1 {DIGEST} - ", b"reply"),
        (f"2 7 3 6 n/l guid-a 1 {DIGEST} - -1", b"reply"),
    ],
)
def test_corrupt_mark_rejects_all_requests(wire: Wire, text: str, reason: bytes) -> None:
    wire.client.set(wire.mark_key, text)
    assert_all_rejected(wire, reason)


def test_mark_key_of_wrong_type_rejects_all_requests(wire: Wire) -> None:
    wire.client.rpush(wire.mark_key, "7")
    assert_all_rejected(wire, b"not hold a string")
    assert wire.client.get(wire.data_key) is None


def test_replies_up_to_256_bytes_are_stored_for_duplicates(wire: Wire) -> None:
    for op, reply in ((1, "x" * 256), (2, "x" * 257), (3, ""), (4, " = +\n")):
        request = {"number": f"{op} {DIGEST}", "payload": reply}
        assert wire.call("own", **request) == [b"admitted"]
        verdict, mark = wire.call("own", **request)
        assert verdict == b"duplicate"
        assert mark is not None
        assert mark.endswith(b" -" if len(reply) > 256 else b" +" + reply.encode())
        known = wire.store.mark(RESOURCE)
        assert known is not None
        assert known.reply == (None if len(reply) > 256 else reply.encode())


def test_stored_reply_resembling_mark_is_not_parsed_as_mark(wire: Wire) -> None:
    older = f"2 {sender('7').decode()} 1 {DIGEST} = +"
    assert wire.call("own", sender=sender("8"), payload=older) == [b"admitted"]
    assert wire.call(sender=sender("7"), number=f"2 {DIGEST}")[0] == b"stale-token"


@pytest.mark.slow
def test_fencing_works_after_sender_cache_overflows(wire: Wire) -> None:
    for token in range(1, 2203):
        assert wire.call("claim", sender=sender(str(token)), number="") == [b"admitted"]
    assert wire.call(sender=sender("2202")) == [b"admitted"]
    assert wire.call(sender=sender("1"))[0] == b"stale-token"


def test_receiver_detects_duplicate_of_raw_call(wire: Wire) -> None:
    digest = hashlib.sha256(b"write\0new").hexdigest()
    assert wire.call(number=f"1 {digest}") == [b"admitted"]
    store = RedisReceiver(wire.client, prefix=wire.prefix)
    again = store.apply_stamped(RESOURCE, b"new", Stamp(Token(7), "n/l", "guid-a", op=1))
    assert again.duplicate
