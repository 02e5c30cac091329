"""The record that gives every writer's copy its address and headers."""

import json

import pytest

from zkfence_receivers import StoreFailed

from .test_publish import other as other
from .test_publish import server as server
from .test_publish import site as site
from .tools.bucket import stamp
from .tools.wire import Wire

RECORD = ".zkfence/r/published.json"


def test_headers_stay_in_the_record_but_other_options_follow_the_publishing_writer(site):
    def options():
        return [site.head().get(name) for name in ("CacheControl", "StorageClass")], "team" in site.head()["Metadata"]

    first = {"CacheControl": "no-cache", "StorageClass": "STANDARD_IA", "Metadata": {"team": "sales"}}
    site.worker(first).claim("r", stamp(1)).write(b"first")
    site.worker(publish=False).claim("r", stamp(2)).write(b"second")
    assert options() == (["no-cache", "STANDARD_IA"], True)
    site.store.claim("r", stamp(3)).write(b"third")
    assert options() == (["no-cache", None], False)


def test_conflict_does_not_lose_a_change_of_the_record(site, other):
    site.store.claim("r", stamp(1))

    def interfere(_):
        other.worker({"CacheControl": "no-cache"}).publish("r")

    with Wire(site.client).intercept("PutObject", "published.json", interfere):
        site.worker({"ContentLanguage": "de"}).claim("r", stamp(2)).write(b"data")
    assert (site.head()["CacheControl"], site.head()["ContentLanguage"]) == ("no-cache", "de")


def test_invalid_option_is_not_recorded(site):
    with pytest.raises(StoreFailed, match="CacheControl"):
        site.worker({"CacheControl": 60}).claim("r", stamp(2)).write(b"lost")
    site.store.claim("r", stamp(3)).write(b"new")
    assert site.copy() == b"new"


def record(**fields):
    return json.dumps({"v": 1, "is_encoded": False, "options": {}, "revocable": [], "protected": {}} | fields).encode()


@pytest.mark.parametrize(
    ("content", "advice"),
    [
        (b"{", "correct or delete"),
        (record(options={"Cache-Control": "no-cache"}), "'Cache-Control' is unknown"),
        pytest.param(b"[]", "correct or delete", marks=pytest.mark.slow),
        pytest.param(record(is_encoded="false"), "wrong type", marks=pytest.mark.slow),
        pytest.param(record(options={"Metadata": "a=b"}), "wrong type", marks=pytest.mark.slow),
        pytest.param(record(v=2), "upgrade this worker", marks=pytest.mark.slow),
    ],
    ids=["syntax", "header's name", "list", "flag", "metadata", "newer"],
)
def test_unreadable_record_stops_only_changes(site, caplog, content, advice):
    site.store.claim("r", stamp(1)).write(b"old")
    site.put(RECORD, content)
    handle = site.worker(publish=False).claim("r", stamp(2))
    assert (handle.read(), "may be outdated" in caplog.text) == (b"old", True)
    with pytest.raises(StoreFailed, match=advice):
        handle.write(b"new")
    site.delete(RECORD)
    handle.write(b"new")
    assert site.copy() == b"new"


def test_edited_record_applies_from_the_next_write_and_outlives_deletions_and_sweeps(site):
    site.store.claim("r", stamp(1)).write(b"old")
    site.put(RECORD, record(options={"CacheControl": "no-cache"}))
    site.store.claim("r", stamp(2)).delete()
    site.store.sweep("r")
    site.store.claim("r", stamp(3)).write(b"new")
    assert site.head()["CacheControl"] == "no-cache"


@pytest.mark.slow
def test_encoded_copy_can_be_moved_to_its_natural_key(site):
    site.put("a%20b", b"report")
    site.store.adopt("a b", stamp(1))
    site.store.unpublish("a b")
    site.put(".zkfence/a%20b/published.json", record(is_encoded=False))
    site.store.publish("a b")
    assert (site.listed("a"), site.copy("a b")) == (["a b"], b"report")


@pytest.mark.slow
def test_restored_store_publishes_under_its_own_prefix(site, other):
    """A backup in a directory keeps only the objects' bytes."""
    for name in "a b", "retired":
        site.worker({"CacheControl": "no-cache"}).claim(name, stamp(1)).write(b"old")
    site.store.unpublish("retired")
    other.prefix += "-restored"
    for key in site.listed(".zkfence/"):
        other.put(key, site.copy(key))
    restored = other.worker(publish=False)
    restored.publish("a b")
    assert (other.copy("a b"), other.head("a b")["CacheControl"]) == (b"old", "no-cache")
    for name in "a b", "retired":
        restored.claim(name, stamp(2)).write(b"new")
    assert (other.copy("a b"), other.listed("retired"), site.copy("a b")) == (b"new", [], b"old")
