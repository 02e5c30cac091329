"""Conformance tests for invalid tokens, stamps, payloads and names."""

import json
from dataclasses import replace
from functools import partial
from typing import Any, Final

import pytest

from ..._receiver import Receiver
from ...words import InvalidName, InvalidStamp, InvalidToken, Stamp, Token
from .._grant import LOCK, Grant, stamp
from .._vectors import INVALID_TOKENS
from ._base import Checks
from ._bench import Attempt, Bench

_GUID: Final = "0f3c9a1e-5d0c-4f5e-9d53-0b7a3c1f2e4d"
_INVALID_TOKEN_VALUES: Final[list[Any]] = [
    0, -1, 2**63, 2**64 + 1, True, 1.0, float("nan"), None, "", "1_0", " 7", "٣", "7", "07", b"7", LOCK, _GUID, [7],
]  # fmt: skip


class InputChecks(Checks):
    @pytest.mark.parametrize("marked", [False, True], ids=["without a mark", "with a mark"])
    def test_what_is_no_token_is_refused_before_anything_changes(self, bench: Bench, marked: bool) -> None:
        store = bench.store
        if marked:
            store.claim("r", Grant(7)).write(b"data")
        for invalid in _INVALID_TOKEN_VALUES:
            bench.refused(_with_token(store, invalid), InvalidToken)

    def test_what_is_no_token_on_the_wire_is_refused_before_anything_changes(self, bench: Bench) -> None:
        store = bench.store
        store.claim("r", Grant(7)).write(b"data")
        for text in [*INVALID_TOKENS, _GUID]:
            bench.refused(_with_text(store, text), InvalidToken)

    def test_a_stamp_whose_token_is_no_text_is_refused_before_anything_changes(self, bench: Bench) -> None:
        for token in ("", ',"token":7', ',"token":true', ',"token":7.0', ',"token":null', ',"token":["7"]'):
            with pytest.raises(InvalidToken):
                bench.store.apply_stamped("r", b"wrong", Stamp.from_json('{"v":1' + token + "}"))
        assert bench.state() == (None, None)

    def test_what_is_no_stamp_is_refused_before_anything_changes(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(7)).write(b"data")
        before = bench.state()
        invalid: list[dict[str, Any]] = [
            *[{"op": op} for op in (0, -1, 2**53, True, 1.0, "1")],
            *[{"holder": holder} for holder in (7, None, b"h", "\ud800")],
            *[{"lock": lock} for lock in (7, None, b"l", "\udfff")],
            {"mode": "both"},
        ]
        for changes in invalid:
            with pytest.raises(InvalidStamp):
                bench.store.apply_stamped("r", b"wrong", replace(stamp(7, 9), **changes))
            with pytest.raises(InvalidStamp):
                bench.store.claim("r", replace(stamp(8), **changes))
        assert bench.state() == before

    def test_what_is_no_stamp_at_all_is_refused_before_anything_changes(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(7)).write(b"data")
        invalid: list[Any] = [7, "7", None, stamp(8).to_json(), {"token": 8}, Token(8)]
        bench.refused([partial(bench.store.apply_stamped, "r", b"wrong", stamp) for stamp in invalid], TypeError)
        bench.refused([partial(bench.store.claim, "r", grant) for grant in invalid], TypeError)

    def test_what_is_no_payload_is_refused_before_anything_changes(self, bench: Bench) -> None:
        handle = bench.store.claim("r", Grant(7))
        handle.write(b"data")
        invalid: list[Any] = ["text", 7, [1, 2], object()]
        bench.refused([partial(handle.write, payload) for payload in invalid], TypeError)
        bench.refused([partial(bench.store.apply_stamped, "r", payload, stamp(7, 9)) for payload in invalid], TypeError)

    def test_what_is_no_name_is_refused(self, bench: Bench) -> None:
        invalid: list[Any] = ["", "x" * 256, "é" * 128, 7, None, b"r", "\ud800"]
        for name in invalid:
            attempts: list[Attempt] = [
                partial(bench.store.claim, name, Grant(7)),
                partial(bench.store.adopt, name, Grant(7)),
                partial(bench.store.apply_stamped, name, b"wrong", stamp(7)),
                partial(bench.store.mark, name),
            ]
            for attempt in attempts:
                with pytest.raises(InvalidName):
                    attempt()


def _with_token(store: Receiver, token: Any) -> list[Attempt]:
    return [
        lambda: store.apply_stamped("r", b"wrong", Stamp(token, LOCK, "guid-7", op=9)),
        lambda: store.apply_stamped("r", None, replace(stamp(7, 9), token=token)),
        lambda: store.claim("r", Stamp(token, LOCK, "guid-7", op=9)),
        lambda: store.adopt("r", Stamp(token, LOCK, "guid-7")),
    ]


def _with_text(store: Receiver, token: str) -> list[Attempt]:
    wire = json.dumps({"v": 1, "token": token, "lock": LOCK, "holder": "guid-7", "op": 9})
    headers = stamp(7, 9).to_headers() | {"Fencing-Token": token}
    return [
        lambda: store.apply_stamped("r", b"wrong", Stamp.from_json(wire)),
        lambda: store.claim("r", Stamp.from_headers(headers)),
    ]
