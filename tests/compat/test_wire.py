"""Both promises between processes: workers, gateways and checkers of two releases understand each other."""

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


def test_stamps_are_read_and_written_as_they_were(said: dict[str, Any]) -> None:
    for expected in said["stamps"]:
        stamp = Stamp.from_json(expected["json"])
        assert repr(stamp) == expected["is"]
        assert Stamp.from_headers(expected["headers"]) == stamp
        assert (stamp.to_json(), stamp.to_headers()) == (expected["json"], expected["headers"])


def test_an_older_client_hears_from_the_gateway_what_it_heard(said: dict[str, Any]) -> None:
    with wire.serving(gateway(MemoryReceiver(), key=wire.KEY)) as url:
        for exchange in said["exchanges"] + said["by_hand"]:
            response = wire.ask(url, exchange["request"])
            if "fencing-max-bytes" not in exchange["answer"]["headers"]:  # added in 0.2.0; older clients ignore it
                response["headers"].pop("fencing-max-bytes", None)
            assert without_advice(response) == without_advice(exchange["answer"])


def without_advice(answer: dict[str, Any]) -> dict[str, Any]:
    """Sentences for people may change."""
    if answer["headers"].get("content-type") != "application/problem+json":
        return answer
    return answer | {"body": {name: value for name, value in json.loads(answer["body"]).items() if name != "detail"}}


def test_an_older_gateway_is_asked_what_it_knows_and_understood(said: dict[str, Any]) -> None:
    unexpected: list[Any] = []
    with (
        wire.serving(wire.replaying(said["exchanges"], unexpected)) as url,
        HttpReceiver(url, key=wire.KEY) as store,
    ):
        assert wire.talk(store) == said["heard"]
    assert unexpected == []


def test_redis_functions_answer_other_languages_as_they_did(said: dict[str, Any], zkfence_redis: LocalRedis) -> None:
    with zkfence_redis.client() as client:
        assert [without_reason(each) for each in wire.call(client)] == [
            without_reason(each) for each in said["answers"]
        ]


def without_reason(answer: Any) -> Any:
    """Reasons are sentences for people."""
    return answer[0] if isinstance(answer, list) and answer[0].startswith(("invalid-", "mark-corrupt")) else answer


def test_an_older_history_is_checked(release: Path) -> None:
    report = check(read_history(release / "history"))
    assert {violation.invariant.value for violation in report.violations} == {"fenced"}
    assert report.counts["acquire", "ok"] == 2
