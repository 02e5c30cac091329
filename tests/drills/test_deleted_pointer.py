"""Drills of the procedures in docs/s3.md that recover a resource whose pointer was deleted."""

from contextlib import closing

import pytest

import zkfence
from zkfence_receivers import MarkCorrupt, S3Receiver, StaleToken, Unfenced

from .tools.procedures import Operator, code, commands

SECTION = "Recovering a deleted pointer"
ADVICE = f'"{SECTION}" in `zkfence docs s3`'
NAME = "report-7"
BASE = f"reports/.zkfence/{NAME}"


class Drill:
    def __init__(self, zk, s3, bucket, backup):
        self.zk, self.s3, self.bucket, self.saved = zk, s3, bucket, backup / NAME
        self.store = S3Receiver(s3, bucket, prefix="reports", durability="asserted")
        self.lock = zkfence.FencedLock(zk, NAME)
        self.operator = Operator({"my-bucket": bucket, "/backup": str(backup)})

    def put(self, key, data):
        self.s3.put_object(Bucket=self.bucket, Key=key.removeprefix(f"s3://{self.bucket}/"), Body=data)

    def delete_pointer(self):
        self.s3.delete_object(Bucket=self.bucket, Key=f"{BASE}/pointer.json")

    def save(self):
        """Save the objects as the page describes, and return the names of the bodies in order."""
        self.operator.run("\n".join(commands("s3.md", SECTION)[:2]))
        return sorted(path.name for path in (self.saved / "body").iterdir())

    def follow(self, heading, **variables):
        self.operator.run("\n".join(commands("s3.md", heading)))
        program = self.operator.filled_in(code("s3.md", heading, "python"))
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
def drill(zookeeper, zkfence_s3, bucket, tmp_path):
    with zkfence.connect(zookeeper, session_timeout=30) as zk, closing(zkfence_s3.client()) as s3:
        yield Drill(zk, s3, bucket.removeprefix("s3://"), tmp_path)


def test_removing_the_delete_markers_restores_mark_and_value(drill):
    drill.s3.put_bucket_versioning(Bucket=drill.bucket, VersioningConfiguration={"Status": "Enabled"})
    stale = drill.write_values()
    mark = drill.store.mark(NAME)
    drill.delete_pointer()
    drill.delete_pointer()

    drill.follow("Removing the delete marker")

    assert drill.store.mark(NAME) == mark
    drill.audit_value(stale)


@pytest.mark.parametrize("error", [MarkCorrupt, Unfenced])
def test_chosen_value_is_recovered(drill, error):
    if error is Unfenced:
        drill.put(f"reports/{NAME}", b"original")
    stale = drill.write_values()
    drill.put(f"{BASE}/body/{drill.store.mark(NAME).token:019d}-{9:016d}-{0:016x}", b"uncommitted")
    drill.delete_pointer()
    with drill.lock as grant, pytest.raises(error) as raised:
        drill.store.claim(NAME, grant)
    assert ADVICE in str(raised.value).partition("adopt()")[0]
    *_, committed, uncommitted = drill.save()

    drill.follow("Recovering a single value", version=committed)

    drill.audit_value(stale)
    assert "Contents" not in drill.s3.list_objects_v2(Bucket=drill.bucket, Prefix=f"reports/{NAME}")
    with pytest.raises(AssertionError, match="has a pointer"):
        drill.follow("Recovering a single value", version=uncommitted)


def test_dataset_is_recovered(drill):
    names = ["city=New%20York/part-0", "part-1"]
    for data in (b"older", b"newest"):
        with drill.lock as grant, drill.store.claim_dataset(NAME, grant).stage() as stage:
            stale = grant.delegate()
            for name in names:
                drill.put(f"{stage.path}/{name}", data)
    drill.put(f"{stage.path}/straggler", b"uncommitted")
    drill.delete_pointer()
    with pytest.raises(MarkCorrupt, match=ADVICE):
        drill.store.snapshot(NAME)

    drill.follow("Recovering a dataset", version=drill.save()[-1])

    with pytest.raises(StaleToken):
        drill.store.claim_dataset(NAME, stale)
    drill.store.sweep(NAME)
    snapshot = drill.store.snapshot(NAME)
    assert snapshot.files == [f"{snapshot.path}/{name}" for name in names]
    for url in snapshot.files:
        with snapshot.open("rb", file=url) as file:
            assert file.read() == b"newest"
