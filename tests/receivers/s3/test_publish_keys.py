"""Each version of an encrypted report has a KMS key, and the copy has that of its version."""

import random
from contextlib import suppress

import pytest

from tests.tools.tiers import slow
from zkfence_receivers import NotPublished, StaleToken, StoreFailed

from .test_publish import other as other
from .test_publish import server as server
from .test_publish import site as site
from .tools.bucket import stamp
from .tools.site import kms
from .tools.wire import Wire


@pytest.fixture(autouse=True)
def uploaded_keys(site, other):
    """The key of each version that ``site`` uploads, even if it is deleted again."""
    keys = []

    def note(params, **_):
        if "/body/" in params["Key"]:
            keys.append(params.get("SSEKMSKeyId"))

    for call in "PutObject", "CreateMultipartUpload":
        site.client.meta.events.register(f"provide-client-params.s3.{call}", note)
    site.use_default_acl()
    other.use_default_acl()
    return keys


def stream(handle, data):
    with handle.open("wb") as file:
        file.write(data)


def keys_of(site):
    """Return the keys of the copy and of the current version."""
    return site.kms_key(), *map(site.kms_key, site.bodies())


def test_writers_that_name_no_key_get_that_of_the_adopted_report(site, uploaded_keys):
    site.upload("r", b"original", **kms("hr"))
    site.store.adopt("r", stamp(1)).write(b"written")
    stream(site.worker(publish=False).claim("r", stamp(2)), b"streamed")
    site.worker({"ServerSideEncryption": "AES256"}).apply_stamped("r", b"without a claim", stamp(3))
    assert keys_of(site) == ("hr", "hr")
    site.store.unpublish("r")
    handle = site.store.claim("r", stamp(4))
    stream(handle, b"unpublished")
    handle.write(b"unpublished")
    assert uploaded_keys == ["hr"] * 5


def test_value_that_is_adopted_again_after_its_pointer_was_deleted_gets_the_reports_key(site):
    site.worker(kms("hr")).claim("r", stamp(1)).write(b"data")
    for name in ".zkfence/r/pointer.json", *site.bodies():
        site.delete(name)
    site.put("r", b"data")
    site.store.adopt("r", stamp(2))
    assert keys_of(site) == ("hr", "hr")


def test_named_key_is_used_and_only_a_publishing_receiver_rotates_it(site):
    site.worker(kms("old")).claim("r", stamp(1)).write(b"1")
    site.worker(kms("hr"), publish=False).claim("r", stamp(2)).write(b"2")
    assert keys_of(site) == ("hr", "hr")
    site.store.claim("r", stamp(3)).write(b"3")
    assert keys_of(site) == ("old", "old")
    site.worker(kms("new")).claim("r", stamp(4)).write(b"4")
    site.store.claim("r", stamp(5)).write(b"5")
    assert keys_of(site) == ("new", "new")


def test_stronger_method_replaces_no_key(site, uploaded_keys):
    site.worker(kms("old")).claim("r", stamp(1))
    site.worker({"ServerSideEncryption": "aws:kms:dsse"}).claim("r", stamp(2)).write(b"2")
    assert (site.head()["ServerSideEncryption"], uploaded_keys) == ("aws:kms:dsse", ["old"])
    site.worker(kms("new")).claim("r", stamp(3)).write(b"3")
    assert keys_of(site) == ("new", "new")


def test_key_that_appears_during_a_job_reaches_its_versions(site, other):
    handle = site.store.claim("r", stamp(1))
    other.worker(kms("hr")).publish("r")
    with pytest.raises(StoreFailed, match="key was changed during the upload"):
        stream(handle, b"streamed")
    assert site.bodies() == []
    stream(handle, b"streamed")
    assert keys_of(site) == ("hr", "hr")
    other.worker(kms("new")).publish("r")
    handle.write(b"written")
    assert keys_of(site) == ("new", "new")


def test_paused_publisher_gives_a_later_version_its_own_key(site, other):
    handle = site.worker(kms("all-staff")).claim("r", stamp(1))

    def overtake(_):
        with other.denying("CompleteMultipartUpload"), pytest.raises(NotPublished):
            other.worker(kms("hr"), publish=False).claim("r", stamp(2)).write(b"secret")

    with Wire(site.client).intercept("CreateMultipartUpload", "", overtake):
        handle.write(b"report")
    assert (site.copy(), site.kms_key()) == (b"secret", "hr")


def test_stale_writer_does_not_undo_a_rotation(site, other):
    handle = site.worker(kms("old")).claim("r", stamp(1))

    def overtake(_):
        other.worker(kms("new")).claim("r", stamp(2)).write(b"2")

    with Wire(site.client).intercept("GetObject", "published.json", overtake), pytest.raises(StaleToken):
        handle.write(b"1")
    site.store.claim("r", stamp(3)).write(b"3")
    assert keys_of(site) == ("new", "new")


def test_drafts_get_the_key_of_a_report_that_is_published_by_hand(site):
    store = site.worker(publish=False)
    site.worker(kms("hr"), publish=False).claim("r", stamp(1)).write(b"approved")
    store.publish("r")
    store.claim("r", stamp(2)).write(b"draft")
    assert (site.copy(), keys_of(site)) == (b"approved", ("hr", "hr"))


def test_displaced_object_keeps_its_key(site):
    store = site.worker(kms("all-staff"))
    store.claim("r", stamp(1)).write(b"ours")
    site.upload("r", b"theirs", **kms("hr"))
    store.claim("r", stamp(2))
    assert [site.kms_key(name) for name in site.listed(".zkfence/r/displaced/")] == ["hr"]


@pytest.mark.parametrize("seed", slow(*range(3)))
def test_random_jobs_never_lose_or_replace_a_key(site, seed):
    chance = random.Random(seed)
    version_keys = {}
    known_keys = {None}  # and those that a receiver has named
    is_encrypted = has_record = False
    site.worker(publish=False).claim("r", stamp(1))
    for token in range(2, 32):
        key = chance.choice([None, None, None, "a", "b"])
        store = site.worker(key and kms(key), publish=(has_option := chance.random() < 0.3))
        job = chance.choice(["write", "write", "stream", "claim", "publish", "unpublish"])
        known_keys |= {key}
        with site.denying("CompleteMultipartUpload" if chance.random() < 0.3 else "None"), suppress(NotPublished):
            if job in ("write", "stream"):
                handle = store.claim("r", stamp(token))
                (stream if job == "stream" else type(handle).write)(handle, b"%d" % token)
            elif job == "claim":
                store.claim("r", stamp(token))
        if job in ("publish", "unpublish"):
            getattr(store, job)("r")
        if job in ("write", "stream"):
            [found] = map(site.kms_key, site.bodies())
            assert found in ({key} if key else known_keys)
            assert found or not is_encrypted
            version_keys[b"%d" % token] = found
        has_record |= has_option or job in ("publish", "unpublish")
        is_encrypted |= has_record and any(map(site.kms_key, site.bodies()))
        if site.listed("r") and (expected := version_keys[site.copy()]):
            assert site.kms_key() == expected
