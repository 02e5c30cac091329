"""A claim in one batch has the same results as a receiver's first claim, which reads and judges the mark in Python."""

from dataclasses import replace

import pytest
from pymysql.constants import CLIENT

from zkfence_receivers import Token, UnsafeStore, ZkfenceError
from zkfence_receivers.conformance import Grant
from zkfence_receivers.words import Mark

OLD = Mark(Token(5), Token(4), Grant(5).stamps("r").reading().lock, "old", 3, "digest")
MARKS = {
    "none": None,
    "older": OLD.to_json(),
    "never written": replace(OLD, written=None).to_json(),
    "long reply": replace(OLD, written=Token(5), reply=None).to_json(),
    "newer": replace(OLD, token=Token(8)).to_json(),
    "same token": replace(OLD, token=Token(7)).to_json(),
    "longer lock": replace(OLD, lock=OLD.lock + "x").to_json(),
    "written above token": replace(OLD, written=Token(6)).to_json(),
    "written is no token": OLD.to_json().replace('"4"', '"0"'),
    "written is text": OLD.to_json().replace('"4"', '"4x"'),
    "newer format": OLD.to_json().replace('"v":1', '"v":2'),
    "truncated": OLD.to_json()[:-1],
    "empty": "",
}


def warm(bench):
    store = bench.open(lambda: bench.connect(client_flag=CLIENT.MULTI_STATEMENTS))  # only MySQL needs the flag
    store.claim("warm", Grant(1))
    return store


def outcome(bench, store, resource, mark, data):
    bench.sql("INSERT INTO zkfence_resources (resource, mark, data) VALUES (%s, %s, %s)", resource, mark, data)
    try:
        handle, result = store.claim_and_read(resource, Grant(7))
    except ZkfenceError as error:
        handle, result = None, type(error)
    stored = bench.sql("SELECT mark, data FROM zkfence_resources WHERE resource = %s", resource)
    if handle:
        handle.write(b"next")
    return result, stored, bench.sql("SELECT mark, data FROM zkfence_resources WHERE resource = %s", resource)


@pytest.mark.parametrize("data", [None, b"value"])
def test_every_stored_mark_gives_the_same_result(bench, data):
    store = warm(bench)
    for name, mark in MARKS.items():
        with bench.open() as new:
            assert outcome(bench, store, name, mark, data) == outcome(bench, new, f"first {name}", mark, data), name


@pytest.mark.parametrize("name", ["none", "older", "never written", "long reply"])
def test_usual_marks_need_no_separate_read(bench, name, monkeypatch):
    store, data = warm(bench), MARKS[name] and b"value"
    bench.sql("INSERT INTO zkfence_resources (resource, mark, data) VALUES ('r', %s, %s)", MARKS[name], data)
    monkeypatch.setattr(store, "perform", None)
    assert store.claim_and_read("r", Grant(7))[1] == data


def test_server_that_has_become_unsafe_is_refused(bench):
    store = warm(bench)
    with bench.setting("innodb_flush_log_at_trx_commit", 2), pytest.raises(UnsafeStore):
        store.claim("r", Grant(7))
    assert store.mark("r") is None
    assert store.claim_and_read("r", Grant(8))[1] is None
