"""Backward compatibility of the marks and data stored by earlier releases, as recorded by `write_stores`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from zkfence_receivers import FileReceiver, Mark, Mode, Outbox, Receiver, Reply, StaleToken, Stamp, Token

from .tools import outbox, places
from .tools.baselines import inherited, name_of

HERE = Path(__file__).parent
STORED = sorted(HERE.glob("*/*.stored"))


@pytest.fixture(params=STORED, ids=name_of)
def stored(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture
def store(place: places.Place) -> Iterator[Receiver]:
    with place.open() as store:
        yield store


@pytest.fixture
def resources(stored: Path) -> dict[str, Any]:
    """The mark, data and last request of each resource, as reported by the version that created the dump."""
    common, own = inherited(stored.with_name("resources.json")), inherited(stored.with_suffix(".json"))
    return json.loads(common.read_text()) | (json.loads(own.read_text()) if own else {})


def content_of(store: Receiver, resource: str, reader: Stamp) -> Any:
    if isinstance(store, FileReceiver) and resource.partition(" ")[0] == "folder":
        folder = store.claim_folder(resource, reader)
        return {name: places.text_of(folder.read(name)) for name in folder.names()}
    data = store.claim(resource, reader).read()
    return None if data is None else places.text_of(data)


def send(store: Receiver, resource: str, payload: Any, stamp: Stamp) -> Reply:
    if isinstance(payload, dict):
        files = {name: None if text is None else places.bytes_of(text) for name, text in payload.items()}
        return store.apply_stamped_files(resource, files, stamp)
    return store.apply_stamped(resource, None if payload is None else places.bytes_of(payload), stamp)


def test_marks_and_data_match_recording(store: Receiver, resources: dict[str, Any]) -> None:
    for name, expected in resources.items():
        mark = Mark.from_json(expected["mark"], name)
        assert store.mark(name) == mark, name
        assert content_of(store, name, Stamp(mark.token, mark.lock, mark.holder, Mode.READ)) == expected["content"], (
            name
        )
        assert store.mark(name) == mark, f"{name}: reading has changed it"


def test_replay_of_last_request_returns_recorded_reply(store: Receiver, resources: dict[str, Any]) -> None:
    for name, expected in resources.items():
        if last := expected.get("last"):
            reply = send(store, name, last["payload"], Stamp.from_json(last["stamp"]))
            assert {"existed": reply.existed, "duplicate": reply.duplicate} == last["reply"], name


def test_stale_token_is_rejected(store: Receiver, resources: dict[str, Any]) -> None:
    for name, expected in resources.items():
        mark = Mark.from_json(expected["mark"], name)
        payload = {"a": "late"} if isinstance(expected["content"], dict) else "late"
        with pytest.raises(StaleToken):
            send(store, name, payload, Stamp(Token(mark.token - 1), mark.lock, "late", op=9))
        assert store.mark(name) == mark, name


def test_next_holder_reads_old_data_and_writes(store: Receiver, resources: dict[str, Any]) -> None:
    for name, expected in resources.items():
        mark = Mark.from_json(expected["mark"], name)
        if name == "forged":  # this resource's mark has the maximum token, so it must be reset first
            mark = store.reset_mark(name, expect=mark.token, to=Token(7), reason="forged")
        now = Stamp(Token(mark.token + 1), mark.lock, "next", op=1)
        assert content_of(store, name, now) == expected["content"], name
        payload = {"a": "new"} if isinstance(expected["content"], dict) else "new"
        assert not send(store, name, payload, replace(now, op=2)).duplicate, name
        assert store.mark(name) == replace(store.mark(name), token=now.token, written=now.token, holder="next", op=2), (
            name
        )
        if expected.get("last"):
            with pytest.raises(StaleToken):
                send(store, name, expected["last"]["payload"], Stamp.from_json(expected["last"]["stamp"]))


@pytest.mark.parametrize("migrate", [False, True], ids=["as stored", "migrated"])
@pytest.mark.parametrize("stored", [path for path in STORED if path.with_suffix(".outbox").exists()], ids=name_of)
def test_outbox_sends_pending_entries_in_order_with_same_keys(store, stored, migrate):
    recorded = json.loads(stored.with_suffix(".outbox").read_text())
    if migrate and hasattr(store, "migrate"):
        store.migrate()
    box, sent = Outbox(store), []
    assert [outbox.as_json(entry) for entry in box.failed()] == recorded["failed"]
    unsent = [*recorded["unsent"], outbox.add(store, "order-1", b"after the upgrade", token=20)]

    assert box.retry() == len(recorded["failed"])
    box.relay([outbox.Term(20)], lambda entry: sent.append([entry.key, entry.resource, places.text_of(entry.body)]))

    # The sort is stable, so this compares the order of entries within each resource.
    assert sorted(sent, key=lambda entry: entry[1]) == sorted(unsent, key=lambda entry: entry[1])
    assert box.failed() == []
