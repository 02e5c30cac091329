"""The record that gives every writer's copy its headers, encryption and access."""

import json

import pytest

from zkfence_receivers import StaleToken, StoreFailed
from zkfence_receivers.words import NotPublished

from .test_publish import other as other
from .test_publish import server as server
from .test_publish import site as site
from .tools.bucket import stamp
from .tools.wire import Wire

RECORD = ".zkfence/r/published.json"
PUBLIC = {"ACL": "public-read"}
STRICT = {"ACL": "private", "ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "hr"}


def worker(site, put_options=None, *, publish=True, **options):
    return site.receiver(durability="asserted", publish=publish, put_options=put_options, **options)


def seen(site, name="r"):
    """Return the copy's data, and whether its ACL is public."""
    acl = site.client.get_object_acl(Bucket=site.name, Key=f"{site.prefix}/{name}")
    return site.copy(name), "AllUsers" in str(acl["Grants"])


def upload(site, name, data, **options):
    site.client.put_object(Bucket=site.name, Key=f"{site.prefix}/{name}", Body=data, **options)


@pytest.fixture(autouse=True)
def default_acl(site, other):
    """Moto cannot report the ACL of a multipart upload that was started without one."""
    for each in site, other:
        event = "before-parameter-build.s3.CreateMultipartUpload"
        each.client.meta.events.register(event, lambda params, **_: params.setdefault("ACL", "private"))


@pytest.mark.parametrize("put_options", [None, pytest.param({}, marks=pytest.mark.slow)])
def test_acl_and_tags_end_with_a_warning_when_a_publishing_receiver_lacks_them(site, caplog, put_options):
    def tags():
        return site.client.get_object_tagging(Bucket=site.name, Key=f"{site.prefix}/r")["TagSet"]

    worker(site, PUBLIC | {"Tagging": "a=b", "CacheControl": "no-cache"}).claim("r", stamp(1)).write(b"first")
    worker(site, put_options, publish=False).claim("r", stamp(2)).write(b"second")
    handle = worker(site, put_options).claim("r", stamp(3))
    assert (seen(site), tags(), caplog.messages) == ((b"second", True), [{"Key": "a", "Value": "b"}], [])
    handle.write(b"secret")
    handle.write(b"another")
    assert (seen(site), tags(), site.head()["CacheControl"]) == ((b"another", False), [], "no-cache")
    [warning] = caplog.messages
    assert "/r get no ACL, Tagging" in warning


def test_removed_acl_ends_although_the_original_had_it(site):
    upload(site, "r", b"original", **PUBLIC)
    worker(site, PUBLIC).adopt("r", stamp(1))
    worker(site).claim("r", stamp(2)).write(b"secret")
    assert seen(site) == (b"secret", False)


@pytest.mark.parametrize("is_adopted", [False, True])
def test_unrelated_object_passes_no_acl_on(site, is_adopted):
    if is_adopted:
        site.put("r", b"secret")
        worker(site, publish=False).adopt("r", stamp(1))
    else:
        worker(site, publish=False).claim("r", stamp(1)).write(b"secret")
    upload(site, "r", b"theirs", **PUBLIC)
    site.store.claim("r", stamp(2))
    assert seen(site) == (b"secret", False)


@pytest.mark.parametrize("data", [b"report", b"secret"])
def test_original_at_the_encoded_key_gets_the_acl_only_of_an_equal_object(site, data):
    site.put("a%20b", data)
    upload(site, "a b", b"report", **PUBLIC)
    site.store.adopt("a b", stamp(1))
    assert seen(site, "a b") == (data, data == b"report")


@pytest.mark.slow
def test_original_keeps_its_acl_if_publishing_starts_after_the_adoption(site):
    upload(site, "r", b"report", **PUBLIC)
    worker(site, publish=False).adopt("r", stamp(1))
    site.store.claim("r", stamp(2)).write(b"new")
    assert seen(site) == (b"new", True)


def test_stricter_options_apply_to_their_writers_version_whoever_publishes_it(site):
    worker(site, PUBLIC).claim("r", stamp(1)).write(b"report")
    strict = worker(site, STRICT, publish=False)
    with site.denying("CompleteMultipartUpload"), pytest.raises(NotPublished):
        strict.claim("r", stamp(2)).write(b"secret")
    handle = worker(site, PUBLIC).claim("r", stamp(3))
    assert (seen(site), site.head()["SSEKMSKeyId"]) == ((b"secret", False), "hr")
    handle.write(b"report")
    assert (seen(site), site.head().get("SSEKMSKeyId")) == ((b"report", True), None)
    strict.claim("r", stamp(4)).write(b"another")
    assert (seen(site), site.head()["SSEKMSKeyId"]) == ((b"another", False), "hr")


def test_claim_does_not_restore_a_withdrawn_acl(site):
    worker(site, PUBLIC).claim("r", stamp(1)).write(b"report")
    with site.denying("CompleteMultipartUpload"), pytest.raises(NotPublished):
        worker(site, {}).claim("r", stamp(2)).write(b"secret")
    worker(site, PUBLIC).claim("r", stamp(3))
    assert seen(site) == (b"secret", False)


@pytest.mark.parametrize(("put_options", "publish"), [({}, True), pytest.param(STRICT, False, marks=pytest.mark.slow)])
def test_paused_publisher_does_not_give_its_acl_to_a_later_version(site, other, put_options, publish):
    handle = worker(site, PUBLIC).claim("r", stamp(1))

    def overtake(_):
        with other.denying("CompleteMultipartUpload"), pytest.raises(NotPublished):
            worker(other, put_options, publish=publish).claim("r", stamp(2)).write(b"secret")

    with Wire(site.client).intercept("CreateMultipartUpload", "", overtake):
        handle.write(b"report")
    assert seen(site) == (b"secret", False)


def test_stale_writer_does_not_restore_a_withdrawn_acl(site, other):
    handle = worker(site, PUBLIC).claim("r", stamp(1))

    def overtake(_):
        worker(other, {}).claim("r", stamp(2)).write(b"secret")

    with Wire(site.client).intercept("GetObject", "published.json", overtake), pytest.raises(StaleToken):
        handle.write(b"report")
    worker(site, publish=False).claim("r", stamp(3)).write(b"another")
    assert seen(site) == (b"another", False)


def test_conflict_does_not_lose_a_change_of_the_record(site, other):
    worker(site, PUBLIC).claim("r", stamp(1))

    def interfere(_):
        worker(other, PUBLIC | {"CacheControl": "no-cache"}).publish("r")

    with Wire(site.client).intercept("PutObject", "published.json", interfere):
        worker(site, {}).claim("r", stamp(2)).write(b"secret")
    site.store.claim("r", stamp(3)).write(b"another")
    assert (seen(site), site.head()["CacheControl"]) == ((b"another", False), "no-cache")


def test_invalid_option_is_not_recorded(site):
    with pytest.raises(StoreFailed, match="CacheControl"):
        worker(site, {"CacheControl": 60}).claim("r", stamp(2)).write(b"lost")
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
    handle = worker(site, publish=False).claim("r", stamp(2))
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
        worker(site, PUBLIC | {"CacheControl": "no-cache"}).claim(name, stamp(1)).write(b"old")
    site.store.unpublish("retired")
    other.prefix += "-restored"
    for key in site.listed(".zkfence/"):
        other.put(key, site.copy(key))
    restored = worker(other, publish=False)
    restored.publish("a b")
    assert (seen(other, "a b"), other.head("a b")["CacheControl"]) == ((b"old", True), "no-cache")
    for name in "a b", "retired":
        restored.claim(name, stamp(2)).write(b"new")
    assert (other.copy("a b"), other.listed("retired"), site.copy("a b")) == (b"new", [], b"old")
