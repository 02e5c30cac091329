"""Backward compatibility of the stores that earlier releases wrote, as recorded by `write_stores`."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest

from zkfence_receivers import FileReceiver, Mark, Mode, Outbox, Receiver, Reply, StaleToken, Stamp, Token

from .tools import floors, outbox, places, protected
from .tools.baselines import inherited, name_of

HERE = Path(__file__).parent
STORED = sorted(HERE.glob("*/*.stored"))


@pytest.fixture(params=STORED, ids=name_of)
def stored(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture
def migrate() -> bool:
    return False


@pytest.fixture
def store(place: places.Place, migrate: bool) -> Iterator[Receiver]:
    if migrate:
        place.migrate()
    with place.open() as store:
        yield store


def recorded_with(suffix: str) -> pytest.MarkDecorator:
    """Run a test on each dump that has a file with this suffix, and again after ``migrate()`` if the store has one."""
    cases = [
        pytest.param(path, migrate, id=name_of(path) + ", migrated" * migrate)
        for path in STORED
        for migrate in ((False, True) if path.stem in ("postgres", "mysql") else (False,))
        if path.with_suffix(suffix).exists()
    ]
    return pytest.mark.parametrize(("stored", "migrate"), cases)


@contextmanager
def rejected(sqlstate: str) -> Iterator[None]:
    """Expect the driver's error for this SQLSTATE, which PyMySQL reports as a number."""
    with pytest.raises((psycopg.Error, pymysql.Error)) as caught:
        yield
    error = caught.value
    assert (error.sqlstate if isinstance(error, psycopg.Error) else f"ZK{error.args[0] - 31000:03}") == sqlstate, error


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


@recorded_with(".outbox")
def test_outbox_sends_pending_entries_in_order_with_same_keys(store, stored):
    recorded = json.loads(stored.with_suffix(".outbox").read_text())
    box, sent = Outbox(store), []
    assert [outbox.as_json(entry) for entry in box.failed()] == recorded["failed"]
    unsent = [*recorded["unsent"], outbox.add(store, "order-1", b"after the upgrade", token=20)]

    assert box.retry() == len(recorded["failed"])
    box.relay([outbox.Term(20)], lambda entry: sent.append([entry.key, entry.resource, places.text_of(entry.body)]))

    # The sort is stable, so this compares the order of entries within each resource.
    assert sorted(sent, key=lambda entry: entry[1]) == sorted(unsent, key=lambda entry: entry[1])
    assert box.failed() == []


@recorded_with(".protected")
def test_protected_tables_accept_only_fenced_writes(place, store):
    for table, resource in (("orders", "order-7"), ("stock", "Bücher 100%")):
        for change in ("INSERT INTO {} VALUES (8, '')", "UPDATE {} SET state = ''", "DELETE FROM {}"):
            with rejected("ZK001"):
                protected.as_worker(place, change.format(table))
        with store.transaction(resource, protected.stamp(protected.TOKEN + 1)) as connection:
            connection.cursor().execute(f"UPDATE {table} SET state = CONCAT(state, ', paid')")
        assert place.execute(f"SELECT * FROM {table}") == [(7, "recorded, paid")]
    with rejected("ZK001"), store.transaction("order-7", protected.stamp(protected.TOKEN + 1)) as connection:
        connection.cursor().execute("UPDATE orders SET id = 8")


@recorded_with(".protected")
def test_worker_fences_and_bypasses_with_its_recorded_privileges(place, store):
    def update(call, word):
        protected.as_worker(place, call, f"UPDATE orders SET state = CONCAT(state, ', {word}')")

    def fence(token, op=None):
        return protected.fence(place, "order-7", protected.stamp(token, op))

    with rejected("ZK002"):
        update(fence(protected.TOKEN - 1), "late")
    with rejected("ZK009"):
        update(fence(protected.TOKEN, op=1), "repeated")
    update(fence(protected.TOKEN + 1), "fenced")
    with pytest.raises(StaleToken):
        store.claim("order-7", protected.stamp(protected.TOKEN))
    store.claim("order-7", protected.stamp(protected.TOKEN + 2))
    with rejected("ZK002"):
        update(fence(protected.TOKEN + 1), "late")
    update(protected.bypass(place), "bypassed")
    assert place.execute("SELECT state FROM orders") == [("recorded, fenced, bypassed",)]


@recorded_with(".protected")
@pytest.mark.usefixtures("store")
def test_audit_keeps_its_rows_and_records_more(place, stored):
    (recorded,) = json.loads(stored.with_suffix(".protected").read_text())
    protected.as_worker(place, "UPDATE invoices SET state = 'recorded'")
    assert protected.audit_rows(place) == [recorded, recorded]


@recorded_with(".protected")
def test_protection_can_be_listed_replaced_and_removed(place, store):
    command = [Path(sys.executable).with_name("zkfence"), "receiver", "check", place.url]
    report = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert all(each in report for each in ("order-{id}", "Bücher 100%", "invoice-{id} (audit only)")), report

    store.unprotect("orders")
    protected.as_worker(place, "DELETE FROM orders")
    store.protect("stock", resource="item-{id}")
    protected.as_worker(place, protected.fence(place, "item-7", protected.stamp(1)), "DELETE FROM stock")
    store.protect("invoices", resource="invoice-{id}")
    with rejected("ZK001"):
        protected.as_worker(place, "DELETE FROM invoices")


@recorded_with(".floors")
def test_floor_rejects_tokens_of_retired_marks(place, store, stored):
    recorded = json.loads(stored.with_suffix(".floors").read_text())
    floor = Token(recorded["floor"])
    floors.retire(store, "another-")  # the current version can add a floor, and keeps the recorded one
    for name, text in recorded["retired"].items():
        late = replace(Stamp.from_json(text), token=Token(floor - 1))
        with pytest.raises(StaleToken) as caught:
            store.apply_stamped(name, b"late", late)
        assert (caught.value.floor, store.mark(name)) == (floor, None)
        if stored.with_suffix(".protected").exists():
            with rejected("ZK002"):
                protected.as_worker(place, protected.fence(place, name, late))

        current = store.claim(name, replace(late, token=floor))
        with pytest.raises(StaleToken):
            store.claim(name, replace(Stamp.from_json(text), mode=Mode.READ))
        current.write(b"current")
        store.claim(f"not {name}", replace(late, lock=late.lock.replace("job-", "other-")))
