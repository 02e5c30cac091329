"""Replaced versions stay for readers and are then removed, whatever happens during a sweep."""

import time
from contextlib import closing
from unittest import mock

import pytest

from zkfence_receivers import StoreFailed
from zkfence_receivers.conformance import Grant, stamp

from ..s3.tools.wire import Wire, answer
from .tools.places import commit, contents


@pytest.fixture(params=["write", "stream", "dataset"])
def publish(request, place):
    """Commit as a delegate, whose requests have no numbers that a sweep could rely on."""

    def publish(data, token=5, meanwhile=lambda: None, **options):
        store, delegate = place.open(**options), stamp(token, None)
        if request.param == "dataset":
            with store.claim_dataset("r", delegate).stage() as stage:
                place.put(f"{stage.path}/a", data)
                meanwhile()
        elif request.param == "stream":
            with store.claim("r", delegate).open("wb") as file:
                file.write(data)
                meanwhile()
        else:
            store.claim("r", delegate).write(data)
        return store.snapshot("r")

    return publish


def read(snapshot):
    [data] = contents(snapshot).values()
    return data


def test_a_replaced_version_stays_until_a_later_writer_removes_it(place, store, publish):
    first = publish(b"1")
    publish(b"2", 6)
    assert (store.sweep("r"), read(first), place.get(first.files[0])) == (0, b"1", b"1")
    assert read(publish(b"3", 6, retention=0)) == b"3"
    assert place.versions() == 1
    with pytest.raises(StoreFailed, match="retention"):
        read(first)


def test_retention_starts_at_the_replacement(store, publish):
    first = publish(b"1")
    time.sleep(0.05)  # file times are coarse
    between = time.time()
    time.sleep(0.05)
    publish(b"2", 6)
    with mock.patch("zkfence_receivers._versions._receiver.time") as clock:
        clock.time.return_value = between + 3600
        assert (store.sweep("r"), read(first)) == (0, b"1")
        clock.time.return_value = time.time() + 3600
        assert store.sweep("r") == 1


def test_a_sweep_spares_what_can_still_be_committed(place, publish):
    def overtake_and_sweep():
        publish(b"sibling")
        place.open(retention=0).sweep("r")

    assert read(publish(b"slow", meanwhile=overtake_and_sweep)) == b"slow"


def test_a_version_replaced_during_a_sweep_is_retained(store, publish, monkeypatch):
    first = publish(b"1")
    versions = store._versions("r", staged=True)
    monkeypatch.setattr(versions, "current", lambda current=versions.current: publish(b"2", 6) and current())
    versions.sweep(time.time(), 3600)
    assert read(first) == b"1"


def test_a_version_committed_during_a_sweep_is_not_removed(place, store, monkeypatch):
    block = store.claim_dataset("r", Grant(5)).stage()
    place.put(f"{block.__enter__().path}/a", b"1")
    versions = store._versions("r", staged=True)

    def commit_afterwards(current=versions.current):
        found = current()
        block.__exit__(None, None, None)
        if hasattr(place, "prefix"):  # the next writer records the replacement, and dies before it commits
            stored = store._stored("r")
            stored.retain(stored.pointer().body)
        return found

    monkeypatch.setattr(versions, "current", commit_afterwards)
    versions.sweep(time.time() + 3600, 0)
    assert read(store.snapshot("r")) == b"1"


def test_delete_removes_retained_versions(place, store):
    handle = store.claim("r", Grant(5))
    for data in (b"1", b"2", b"3"):
        handle.write(data)
        store.snapshot("r")
    handle.delete()
    assert (store.snapshot("r"), place.versions()) == (None, 0)


@pytest.mark.parametrize("place", ["obstore"], indirect=True)
def test_a_backlog_is_removed_in_bounded_steps(place, store):
    handle = store.claim("r", Grant(5))
    for _ in range(1200):
        handle.write(b"x")
    place.open().claim("r", Grant(6)).write(b"y")
    assert place.versions() == 1201
    for token, left in (7, 701), (8, 201), (9, 1):
        place.open(retention=0).claim("r", Grant(token)).write(b"z")
        assert place.versions() == left


@pytest.mark.parametrize("place", ["s3"], indirect=True)
def test_a_failed_delete_is_reported_and_does_not_fail_the_commit(place, caplog):
    store = place.open(retention=0)
    dataset = store.claim_dataset("r", Grant(5))
    commit(place, dataset, {"a": b"1"})
    denied = [lambda _: answer(403, "AccessDenied")] * 20
    with closing(Wire(place.client)) as one, closing(Wire(place.client)) as many:  # noqa: SIM117
        with one.meddling("DeleteObject", "", *denied), many.meddling("DeleteObjects", "", *denied):
            commit(place, dataset, {"a": b"2"})
            assert "AccessDenied" in caplog.text
            with pytest.raises(StoreFailed, match="AccessDenied"):
                store.sweep("r")
    assert (store.sweep("r"), read(store.snapshot("r"))) == (1, b"2")
