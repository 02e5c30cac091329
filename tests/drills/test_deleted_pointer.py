"""Drills of the procedures in docs/runbooks/deleted-pointer.md, which recover a resource whose pointer was deleted."""

from contextlib import closing
from urllib.parse import quote

import pytest

import zkfence
from zkfence_receivers import MarkCorrupt, S3Receiver, StaleToken

from .tools.procedures import Operator, code_blocks, inline_code

PAGE = "deleted-pointer.md"
ADVICE = "`zkfence docs deleted-pointer`"
NAME = "report-7"
[LIST_OPTIONS] = inline_code("backup-objects.md", "Before you start", "--s3-list[^`]*")


class Drill:
    def __init__(self, zk, s3, bucket, backup, name):
        self.zk, self.s3, self.bucket, self.saved = zk, s3, bucket, backup / NAME
        self.store = S3Receiver(s3, bucket, prefix="reports", durability="asserted")
        self.lock = zkfence.FencedLock(zk, NAME)
        self.base = f"reports/.zkfence/{quote(name, safe='')}"
        names = {f"reports/.zkfence/{NAME}": self.base, f"'{NAME}'": f"'{name}'", f'("{NAME}"': f'("{name}"'}
        self.operator = Operator({"my-bucket": bucket, "/backup": str(backup), **names})

    def enable_versioning(self):
        self.s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})

    def put(self, key, data):
        self.s3.put_object(Bucket=self.bucket, Key=key.removeprefix(f"s3://{self.bucket}/"), Body=data)

    def delete_pointer(self):
        self.s3.delete_object(Bucket=self.bucket, Key=f"{self.base}/pointer.json")

    def save(self, options=""):
        """Save the objects as the page describes, and return the names of the bodies in order."""
        save, _ = code_blocks(PAGE, "Steps")
        self.operator.run(save.replace(" &&", f" {options} &&"))
        self.operator.run(*inline_code(PAGE, "Steps", "rclone copy [^`]+"))
        return sorted(path.name for path in (self.saved / "body").iterdir())

    def saved_originals(self):
        return [path.read_bytes() for path in self.saved.parent.glob(f"original*/{NAME}")]

    def follow(self, heading, **variables):
        program = self.operator.filled_in(*code_blocks(PAGE, heading, "python"))
        exec(program, {"zkfence": zkfence, "zk": self.zk, "s3": self.s3, "store": self.store, **variables})

    def write_values(self):
        """Write two values, and return a stamp of the first holder, which is then stale."""
        with self.lock as grant:
            self.store.adopt(NAME, grant).write(b"older")
            stale = grant.stamp(NAME)
        with self.lock as grant:
            self.store.claim(NAME, grant).write(b"newest")
        return stale

    def audit_value(self, stale):
        with pytest.raises(StaleToken):
            self.store.apply_stamped(NAME, b"stale", stale)
        self.store.sweep(NAME)
        with self.lock as grant:
            assert self.store.claim(NAME, grant).read() == b"newest"


@pytest.fixture
def name():
    return NAME


@pytest.fixture
def drill(zookeeper, zkfence_s3, bucket, tmp_path, name):
    with zkfence.connect(zookeeper, session_timeout=30) as zk, closing(zkfence_s3.client()) as s3:
        yield Drill(zk, s3, bucket.removeprefix("s3://"), tmp_path, name)


def test_removing_the_delete_markers_restores_mark_and_value(drill):
    drill.enable_versioning()
    stale = drill.write_values()
    mark = drill.store.mark(NAME)
    drill.delete_pointer()
    drill.delete_pointer()
    assert len(drill.save()) == 2

    drill.follow("Removing the delete marker")

    assert drill.store.mark(NAME) == mark
    drill.audit_value(stale)


def test_pointer_that_predates_versioning_is_recovered(drill):
    stale = drill.write_values()
    drill.enable_versioning()
    drill.delete_pointer()
    bodies = drill.save(" ".join([LIST_OPTIONS, *inline_code(PAGE, "Steps", "--exclude[^`]*")]))
    [newest] = set(bodies) - {path.stem for path in (drill.saved / "replaced").iterdir()}
    assert (drill.saved / "body" / newest).read_bytes() == b"newest"

    drill.follow("Removing the delete marker")

    drill.audit_value(stale)


def test_bodies_behind_a_page_of_delete_markers_are_saved(drill):
    drill.enable_versioning()
    drill.write_values()
    for number in range(1010):
        drill.s3.delete_object(Bucket=drill.bucket, Key=f"{drill.base}/body/-{number}")

    assert len(drill.save(LIST_OPTIONS)) == 2


@pytest.mark.parametrize("has_original", [False, True])
def test_chosen_value_is_recovered(drill, has_original):
    if has_original:
        drill.put(f"reports/{NAME}", b"original")
    stale = drill.write_values()
    drill.put(f"{drill.base}/body/{drill.store.mark(NAME).token:019d}-{9:016d}-{0:016x}", b"uncommitted")
    drill.delete_pointer()
    with drill.lock as grant, pytest.raises(MarkCorrupt, match=ADVICE):
        drill.store.adopt(NAME, grant)
    *_, committed, uncommitted = drill.save()

    drill.follow("Recovering a single value", version=committed)

    drill.audit_value(stale)
    assert drill.saved_originals() == [b"original"] * has_original
    assert "Contents" not in drill.s3.list_objects_v2(Bucket=drill.bucket, Prefix=f"reports/{NAME}")
    with pytest.raises(AssertionError, match="has a pointer"):
        drill.follow("Recovering a single value", version=uncommitted)


def test_original_that_changed_after_an_interrupted_adoption_is_kept(drill):
    def interrupt(params, **_):
        if params["Key"] == f"{drill.base}/pointer.json":
            raise KeyboardInterrupt

    drill.put(f"reports/{NAME}", b"older")
    drill.store.check()
    drill.s3.meta.events.register("provide-client-params.s3.PutObject", interrupt)
    with drill.lock as grant:
        stale = grant.stamp(NAME)
        with pytest.raises(KeyboardInterrupt):
            drill.store.adopt(NAME, grant)
    drill.s3.meta.events.unregister("provide-client-params.s3.PutObject", interrupt)
    drill.put(f"reports/{NAME}", b"newest")
    with drill.lock as grant, pytest.raises(MarkCorrupt, match=ADVICE):
        drill.store.adopt(NAME, grant)
    assert len(drill.save()) == 1
    assert drill.saved_originals() == [b"newest"]

    drill.operator.run(*inline_code(PAGE, "Steps", "rclone delete [^`]+"))
    with drill.lock as grant:
        drill.store.adopt(NAME, grant)

    drill.audit_value(stale)


@pytest.mark.parametrize("versioned", [False, True])
@pytest.mark.parametrize("name", [NAME, "team/report"])
def test_dataset_is_recovered(drill, name, versioned):
    if versioned:
        drill.enable_versioning()
    files = ["city=New%20York/part-0", "part-1"]
    for data in (b"older", b"newest"):
        with drill.lock as grant, drill.store.claim_dataset(name, grant).stage() as stage:
            stale = grant.delegate()
            for part in files:
                drill.put(f"{stage.path}/{part}", data)
    drill.put(f"{stage.path}/straggler", b"uncommitted")
    drill.delete_pointer()
    with pytest.raises(MarkCorrupt, match=ADVICE):
        drill.store.snapshot(name)
    heading, version = "Recovering a dataset", drill.save()[-1]
    if name != NAME:  # its files are not saved yet, and this mistake must not destroy them
        with pytest.raises(FileNotFoundError):
            drill.follow(heading, version=version)

    drill.operator.run(*code_blocks(PAGE, heading, "sh"))
    for _ in range(2):
        drill.follow(heading, version=version)

    with pytest.raises(StaleToken):
        drill.store.claim_dataset(name, stale)
    drill.store.sweep(name)
    snapshot = drill.store.snapshot(name)
    assert snapshot.files == [f"{snapshot.path}/{part}" for part in files]
    for url in snapshot.files:
        with snapshot.open("rb", file=url) as file:
            assert file.read() == b"newest"
