"""Wire compatibility between the workers, gateways and history checkers of different releases."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from zkfence.verify import check, read_history
from zkfence_receivers import HttpReceiver, MemoryReceiver, Stamp, gateway
from zkfence_receivers.testing import LocalRedis

from .tools import wire

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/wire.json"))


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture
def said(release: Path) -> dict[str, Any]:
    return json.loads((release / "wire.json").read_text())


def test_stamp_serialization_is_unchanged(said: dict[str, Any]) -> None:
    for expected in said["stamps"]:
        stamp = Stamp.from_json(expected["json"])
        assert repr(stamp) == expected["is"]
        assert Stamp.from_headers(expected["headers"]) == stamp
        assert (stamp.to_json(), stamp.to_headers()) == (expected["json"], expected["headers"])


def test_gateway_responses_to_old_client_are_unchanged(said: dict[str, Any]) -> None:
    with wire.serving(gateway(MemoryReceiver(), key=wire.KEY)) as url:
        for exchange in said["exchanges"] + said["by_hand"]:
            response = wire.ask(url, exchange["request"])
            if "fencing-max-bytes" not in exchange["answer"]["headers"]:  # added in 0.2.0; older clients ignore it
                response["headers"].pop("fencing-max-bytes", None)
            assert without_advice(response) == without_advice(exchange["answer"])


def without_advice(answer: dict[str, Any]) -> dict[str, Any]:
    """Remove the human-readable ``detail`` field, which may change between releases."""
    if answer["headers"].get("content-type") != "application/problem+json":
        return answer
    return answer | {"body": {name: value for name, value in json.loads(answer["body"]).items() if name != "detail"}}


def test_client_works_with_old_gateway(said: dict[str, Any]) -> None:
    unexpected: list[Any] = []
    with (
        wire.serving(wire.replaying(said["exchanges"], unexpected)) as url,
        HttpReceiver(url, key=wire.KEY) as store,
    ):
        assert wire.talk(store) == said["heard"]
    assert unexpected == []


def test_redis_function_responses_are_unchanged(said: dict[str, Any], zkfence_redis: LocalRedis) -> None:
    with zkfence_redis.client() as client:
        assert [without_reason(each) for each in wire.call(client)] == [
            without_reason(each) for each in said["answers"]
        ]


def without_reason(answer: Any) -> Any:
    """Remove the human-readable reason from an error response."""
    return answer[0] if isinstance(answer, list) and answer[0].startswith(("invalid-", "mark-corrupt")) else answer


def test_old_history_can_be_checked(release: Path) -> None:
    report = check(read_history(release / "history"))
    assert {violation.invariant.value for violation in report.violations} == {"fenced"}
    assert report.counts["acquire", "ok"] == 2
