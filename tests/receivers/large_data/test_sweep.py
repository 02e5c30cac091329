"""Sweep cost, and the listing and deletion behaviour of different storage services."""

import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import obstore
import pytest
from obstore.exceptions import GenericError, PermissionDeniedError
from obstore.store import MemoryStore

from zkfence_receivers import ObjectStoreReceiver, StoreFailed
from zkfence_receivers.conformance import Grant, stamp

from ..object_store.tools.google import google
from .tools.backends import Files, Obstore, commit, contents

in_memory = pytest.mark.parametrize("backend", ["obstore"], indirect=True)
on_files_and_in_memory = pytest.mark.parametrize("backend", ["xattr", "obstore"], indirect=True)


def publish(backend, store, form, claimant, data=b"x"):
    if form == "dataset":
        commit(backend, store.claim_dataset("r", claimant), {"a": data})
    elif form == "stream":
        with store.claim("r", claimant).open("wb") as file:
            file.write(data)
    else:
        store.claim("r", claimant).write(data)
    return store.snapshot("r")


def abandon(backend, store, token):
    """Create an uncommitted stage, like one left by a killed holder."""
    backend.put(store._stage_dataset("r", stamp(token, None)).create(keep_path=False) + "/a", b"abandoned")


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=time.time())
    fake = SimpleNamespace(time=lambda: clock.now, monotonic=lambda: clock.now, time_ns=lambda: int(clock.now * 1e9))
    for module in ("_versions._receiver", "_object_store._resource"):
        monkeypatch.setattr(f"zkfence_receivers.{module}.time", fake)
    return clock


@pytest.fixture
def listed(monkeypatch):
    """Record the entries returned by listings. Object listings are returned in descending order."""
    names, list_objects, list_directory = [], obstore.list, Path.iterdir

    class Listing:
        def __init__(self, *arguments, **options):
            self.found = list_objects(*arguments, **options).collect()[::-1]
            self.pages = iter([self.found] if self.found else [])
            names.extend(self.found)

        def __iter__(self):
            return self

        def __next__(self):
            return next(self.pages)

        def collect(self):
            return self.found

    def iterdir(path):
        found = list(list_directory(path))
        names.extend(found)
        return iter(found)

    monkeypatch.setattr(obstore, "list", Listing)
    monkeypatch.setattr(Path, "iterdir", iterdir)
    return names


@pytest.mark.slow
@in_memory
@pytest.mark.parametrize(("form", "new_grants"), [("stream", False), ("write", True)])
def test_sweep_cost_is_bounded_when_listings_are_in_descending_order(backend, clock, listed, form, new_grants):
    store, retained, commits, snapshots = backend.open(retention=6000), 600, 800, []
    for number in range(commits):
        snapshots.append(publish(backend, store, form, stamp(5 + number * new_grants, None)))
        clock.now += 10
    assert len(listed) <= 15 * commits
    assert backend.versions() <= 1.15 * retained
    assert all(contents(each) == {"": b"x"} for each in snapshots[-retained:])


@on_files_and_in_memory
@pytest.mark.parametrize("form", ["write", "stream", "dataset"])
def test_commit_by_new_process_does_not_list_retained_versions(backend, clock, listed, form):
    costs = []
    for token in range(1, 26):
        listed.clear()
        with backend.open() as store:
            publish(backend, store, form, Grant(token))
        costs.append(len(listed))
    assert costs[-1] == costs[14]


@on_files_and_in_memory
@pytest.mark.parametrize("change", [361, -3600], ids=["a-tenth-of-the-retention", "clock-set-back"])
def test_abandoned_stage_is_removed_after_sweep_interval(backend, store, clock, change):
    for token in range(1, 13):
        publish(backend, store, "dataset", Grant(token))
    abandon(backend, store, 12)
    clock.now += change
    publish(backend, store, "dataset", Grant(13))
    assert backend.versions() == 13


@pytest.mark.parametrize("backend", ["xattr"], indirect=True)
def test_abandoned_stage_is_removed_immediately_on_full_disk(backend, store, clock, monkeypatch):
    for token in range(1, 13):
        publish(backend, store, "dataset", Grant(token))
    abandon(backend, store, 12)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**9, free=0))
    with store.claim_dataset("r", Grant(13)).stage(allow_empty=True):
        assert backend.versions() == 13


@on_files_and_in_memory
@pytest.mark.parametrize("form", ["write", "dataset"])
@pytest.mark.parametrize("token", [5, 6])
@pytest.mark.parametrize("moment", ["before", "after"])
def test_versions_replaced_while_sweep_is_running_are_retained(backend, store, monkeypatch, form, token, moment):
    snapshots = [publish(backend, store, form, stamp(5, None))]
    if isinstance(backend, Obstore):  # Simulate an old writer that recorded the replacement but never committed.
        marker = f"{store._keys('r').replaced}{snapshots[0].path.rpartition('/')[2]}.1"
        obstore.put(backend.store, marker, b"{}")
    versions = store._versions("r", staged=True)

    def replace_twice():
        snapshots.extend(publish(backend, store, form, stamp(token, None)) for _ in range(2))

    def find(find=versions.find):
        if moment == "before":
            replace_twice()
        found = find()
        if moment == "after":
            replace_twice()
        return found

    monkeypatch.setattr(versions, "find", find)
    assert versions.sweep(time.time(), 3600) == 0
    assert all(contents(each) for each in snapshots)


@in_memory
@pytest.mark.parametrize("form", ["write", "dataset"])
def test_sweep_continues_after_undeletable_version(backend, store, monkeypatch, form):
    held = [publish(backend, store, form, Grant(token)) for token in range(1, 8)][3].path.rpartition("/")[2]

    def delete(bucket, keys, delete=obstore.delete):
        if held in str(keys) and "/replaced/" not in str(keys):
            raise PermissionDeniedError("legal hold")
        delete(bucket, keys)

    with monkeypatch.context() as patch:
        patch.setattr(obstore, "delete", delete)
        with pytest.raises(StoreFailed, match="legal hold"):
            backend.open(retention=0).sweep("r")
    assert backend.versions() == 2
    assert (backend.open(retention=0).sweep("r"), backend.versions()) == (1, 1)


@in_memory
def test_sweep_stops_when_store_is_unreachable(backend, store, monkeypatch):
    for token in range(1, 8):
        publish(backend, store, "write", Grant(token))
    attempts = []

    def delete(_, keys):
        attempts.append(keys)
        raise GenericError("timed out")

    monkeypatch.setattr(obstore, "delete", delete)
    with pytest.raises(StoreFailed, match="timed out"):
        backend.open(retention=0).sweep("r")
    assert len(attempts) <= 2


def test_hierarchical_namespace_directories_are_removed(monkeypatch):
    """Azure Data Lake Storage lists directories only with a delimiter, and deletes them only when they are empty."""
    backend, directories = Obstore(MemoryStore()), set()

    def delete(bucket, keys, delete=obstore.delete):
        for key in [keys] if isinstance(keys, str) else keys:
            if any(each.startswith(f"{key}/") for each in (*directories, *backend.keys())):
                raise GenericError(
                    f"Generic MicrosoftAzure error: Bulk delete request failed for key {key}: not empty (code: 409)"
                )
            directories.discard(key)
            delete(bucket, key)

    def children(bucket, prefix, children=obstore.list_with_delimiter):
        found = {each for each in directories if f"{each.rpartition('/')[0]}/" == prefix}
        return {"objects": children(bucket, prefix)["objects"], "common_prefixes": sorted(found)}

    monkeypatch.setattr(obstore, "delete", delete)
    monkeypatch.setattr(obstore, "list_with_delimiter", children)
    store = backend.open(retention=0)
    for token in (1, 2, 3):
        with store.claim_dataset("r", Grant(token)).stage() as stage:
            backend.put(f"{stage.path}/day=1/a", b"rows")
            root = stage.path.removeprefix("memory:///")
            own = {root, f"{root}/day=1", f"{root}/_temporary", f"{root}/_temporary/0"}
            directories |= own
    assert (store.sweep("r"), backend.versions(), directories) == (0, 1, own)


def test_undeletable_directory_markers_do_not_affect_commits_or_cleanup():
    with google() as server:
        backend, requests, costs = Obstore(server.store()), [], []
        server.interceptor = requests.append
        store = ObjectStoreReceiver(backend.store, prefix="p", retention=0, durability="asserted")
        for token in range(1, 8):
            requests.clear()
            with store.claim_dataset("r", Grant(token)).stage() as stage:
                root = stage.path.removeprefix("gs://bucket/")
                server.objects |= {f"{root}/": (b"", 1), f"{root}/day=1/": (b"", 1), f"{root}/day=1/a": (b"rows", 1)}
            costs.append(len(requests))
        assert costs[-1] == costs[3]
        abandon(backend, store, 7)
        commit(backend, store.claim_dataset("r", Grant(8)), {"a": b"last"})
        assert [data for key, (data, _) in server.objects.items() if key.endswith("/a")] == [b"last"]
        assert store.sweep("r") == 0


def test_directory_beside_a_stage_is_kept_until_its_holder_is_stale(tmp_path):
    with Files(tmp_path).open(retention=0) as store:
        with store.claim_dataset("r", Grant(1)).stage() as stage:
            (work := Path(f"{stage.path}.tmp")).mkdir()
            (work / "a").write_bytes(b"rows")
            store.sweep("r")
            (work / "a").rename(f"{stage.path}/a")
        store.claim_dataset("r", Grant(2))
        store.sweep("r")
        assert (contents(store.snapshot("r")), work.exists()) == ({"a": b"rows"}, False)


def test_stage_that_cannot_be_listed_does_not_stop_the_sweep():
    with google() as server:
        backend = Obstore(server.store())
        dataset = backend.open().claim_dataset("r", Grant(2))
        for data in (b"expired", b"current"):
            stage = commit(backend, dataset, {"a": data})
        abandoned = f"{stage.path.removeprefix('gs://bucket/').rpartition('/')[0]}/{1:019d}-{0:016d}-{0:016x}"
        server.objects[f"{abandoned}/day=1//a"] = (b"abandoned", 1)
        with pytest.raises(StoreFailed):
            backend.open(retention=0).sweep("r")
        assert [data for key, (data, _) in server.objects.items() if key.endswith("/a")] == [b"current", b"abandoned"]
