"""Wire compatibility between the workers, gateways and history checkers of different releases."""

import json
from pathlib import Path
from typing import Any

import pytest

from zkfence.verify import check, read_history
from zkfence_receivers import HttpReceiver, MemoryReceiver, Stamp, gateway
from zkfence_receivers.testing import LocalRedis

from .tools import wire
from .tools.baselines import COMPAT


@pytest.fixture(params=sorted(COMPAT.glob("*/wire.json")), ids=lambda path: path.parent.name)
def recorded(request: pytest.FixtureRequest) -> dict[str, Any]:
    return json.loads(request.param.read_text())


def test_stamp_serialization_is_unchanged(recorded: dict[str, Any]) -> None:
    for expected in recorded["stamps"]:
        stamp = Stamp.from_json(expected["json"])
        assert repr(stamp) == expected["is"]
        assert Stamp.from_headers(expected["headers"]) == stamp
        assert (stamp.to_json(), stamp.to_headers()) == (expected["json"], expected["headers"])


def test_gateway_responses_to_old_client_are_unchanged(recorded: dict[str, Any]) -> None:
    with wire.serving(gateway(MemoryReceiver(), key=wire.KEY)) as url:
        for exchange in recorded["exchanges"] + recorded["by_hand"]:
            response = wire.send_request(url, exchange["request"])
            assert without_detail(response) == without_detail(exchange["answer"])


def without_detail(reply: dict[str, Any]) -> dict[str, Any]:
    """Remove the human-readable ``detail`` field, which may change between releases."""
    if reply["headers"].get("content-type") != "application/problem+json":
        return reply
    return reply | {"body": {name: value for name, value in json.loads(reply["body"]).items() if name != "detail"}}


def test_client_works_with_old_gateway(recorded: dict[str, Any]) -> None:
    unexpected: list[Any] = []
    with (
        wire.serving(wire.replaying(recorded["exchanges"], unexpected)) as url,
        HttpReceiver(url, key=wire.KEY) as store,
    ):
        assert wire.exercise_client(store) == recorded["heard"]
    assert unexpected == []


def test_redis_function_responses_are_unchanged(recorded: dict[str, Any], zkfence_redis: LocalRedis) -> None:
    with zkfence_redis.client() as client:
        assert [without_reason(each) for each in wire.call(client)] == [
            without_reason(each) for each in recorded["answers"]
        ]


def without_reason(reply: Any) -> Any:
    """Remove the human-readable reason from an error response."""
    return reply[0] if isinstance(reply, list) and reply[0].startswith(("invalid-", "mark-corrupt")) else reply


@pytest.mark.parametrize("history", sorted(COMPAT.glob("*/history")), ids=lambda path: path.parent.name)
def test_checker_reads_history_from_old_version(history: Path) -> None:
    report = check(read_history(history))
    assert {violation.invariant.value for violation in report.violations} == {"fenced"}
    assert report.counts["acquire", "ok"] == 2
