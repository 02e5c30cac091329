"""Dataset commits and their visibility to other tools."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import gzip
import json
import os
import re
import shutil
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest import mock

import pytest

from tests.tools.tiers import slow
from zkfence_receivers import FileReceiver, ReceiverError, StaleToken, StoreFailed, UnsafeStore
from zkfence_receivers.conformance import Grant

from .tools.backends import commit, contents

OLD = {"day=1/part-0": b"one", "city=São%20Paulo/a b": b"two", "_SUCCESS": b""}
on_files = pytest.mark.parametrize("backend", ["xattr"], indirect=True)


@pytest.fixture
def dataset(backend, store):
    dataset = store.claim_dataset("sales", Grant(5))
    assert store.snapshot("sales") is None
    commit(backend, dataset, OLD)
    return dataset


def test_commit_replaces_all_files_and_preserves_names(backend, store, dataset):
    with dataset.stage() as stage:
        backend.put(f"{stage.path}/day=2/part-0", b"new")
        before = store.snapshot("sales")
    after = store.snapshot("sales")
    assert (contents(before), contents(after)) == (OLD, {"day=2/part-0": b"new"})
    assert (backend.get(after.files[0]), after.token, after.size, store.size("sales")) == (b"new", 5, 3, 3)


def test_failed_or_stale_stage_changes_nothing(backend, store, dataset):
    with suppress(ZeroDivisionError), dataset.stage() as stage:
        backend.put(f"{stage.path}/a", b"failed")
        raise ZeroDivisionError
    with pytest.raises(StaleToken), dataset.stage() as stage:
        backend.put(f"{stage.path}/a", b"stale")
        store.claim_dataset("sales", Grant(6))
    assert (contents(store.snapshot("sales")), backend.versions()) == (OLD, 1)


def test_stage_swept_by_successor_raises_stale_token(backend, store, dataset):
    with pytest.raises(StaleToken), dataset.stage() as stage:
        backend.put(f"{stage.path}/a", b"stale")
        commit(backend, store.claim_dataset("sales", Grant(6)), {"b": b"new"})
        assert backend.versions() == 2
    assert contents(store.snapshot("sales")) == {"b": b"new"}


def test_empty_stage_requires_allow_empty(store, dataset):
    with pytest.raises(StoreFailed, match="allow_empty"), dataset.stage():
        pass
    assert contents(store.snapshot("sales")) == OLD
    with dataset.stage(allow_empty=True):
        pass
    assert store.snapshot("sales").files == []


@pytest.mark.parametrize("backend", ["xattr", "obstore", *slow("s3")], indirect=True)
def test_marker_files_do_not_count_as_data(backend, store, dataset):
    names = "_SUCCESS", "._SUCCESS.crc", "day=1/_SUCCESS", "_committed_71", "_common_metadata", "_temporary/0/part-0"
    names += (".spark-staging-1/part-0",)
    markers = dict.fromkeys(names, b"x")
    with pytest.raises(StoreFailed, match="allow_empty"):
        commit(backend, dataset, markers)
    assert contents(store.snapshot("sales")) == OLD
    commit(backend, dataset, markers, allow_empty=True)
    assert contents(store.snapshot("sales")) == markers
    for name in ("_delta_log/00000000000000000000.json", ".zarray", "NO_SUCCESS", "part-0"):
        commit(backend, dataset, {"_SUCCESS": b"", name: b""})


def test_dataset_and_plain_resource_cannot_share_name(store, dataset):
    store.claim("single", Grant(5))
    for claim, name in (store.claim, "sales"), (store.adopt, "sales"), (store.claim_dataset, "single"):
        with pytest.raises(ReceiverError, match="use claim"):
            claim(name, Grant(6))
        assert store.mark(name).token == 5


def test_dataset_survives_mark_reset(backend, store, dataset):
    store.reset_mark("sales", expect=5, to=2, reason="a forged token")
    assert contents(store.snapshot("sales")) == OLD
    commit(backend, store.claim_dataset("sales", Grant(3)), {"a": b"new"})
    assert store.snapshot("sales").token == 3


@pytest.mark.parametrize("name", ["eu/sales [2026]*?#", "é" * 127, "a" * 255], ids=["special", "accents", "long"])
def test_paths_need_no_escaping_for_any_resource_name(backend, store, name):
    dataset = store.claim_dataset(name, Grant(5))
    stage, first = commit(backend, dataset, OLD), store.snapshot(name)
    for path in (stage.path, first.path, os.path.realpath(first.path)):
        assert re.fullmatch(r"[\w./-]+", path.partition(".zkfence")[2], re.ASCII)
    commit(backend, dataset, {"a": b"new"})
    assert contents(first) == OLD
    backend.open(retention=0).sweep(name)
    assert (contents(store.snapshot(name)), backend.versions()) == ({"a": b"new"}, 1)


@pytest.mark.parametrize("name", ["sales", "eu/sales"])
def test_keep_path_location_is_valid_until_version_is_removed(backend, store, name):
    dataset, sweeper = store.claim_dataset(name, Grant(5)), backend.open(retention=0)
    with dataset.stage(keep_path=True) as stage:
        backend.put(f"{stage.path}/a", b"old")
        sweeper.sweep(name)
    assert store.snapshot(name).path == stage.path
    with pytest.raises(StaleToken), dataset.stage(keep_path=True) as stale:
        backend.put(f"{stale.path}/a", b"stale")
        dataset = store.claim_dataset(name, Grant(6))
    sweeper.sweep(name)
    commit(backend, dataset, {"a": b"new"}, keep_path=True)
    assert (backend.get(f"{stage.path}/a"), backend.versions()) == (b"old", 2)
    assert (sweeper.sweep(name), backend.versions()) == (1, 1)


@on_files
def test_dataset_name_with_slash_works_without_hard_links(backend, store):
    with mock.patch("os.link", side_effect=PermissionError):
        commit(backend, store.claim_dataset("eu/sales", Grant(5)), OLD)
    assert contents(store.snapshot("eu/sales")) == OLD


@on_files
@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_iceberg_table_requires_keep_path(backend, store, dataset, compress):
    def publish(name, **options):
        with dataset.stage(**options) as stage:
            metadata = {"format-version": 2, "location": f"file://{stage.path}/shop"}
            backend.put(f"{stage.path}/shop/{name}", compress(json.dumps(metadata).encode()))

    with pytest.raises(StoreFailed, match="keep_path"):
        publish("metadata/v1.metadata.json")
    assert (contents(store.snapshot("sales")), backend.versions()) == (OLD, 1)
    publish("metadata/v1.metadata.json", keep_path=True)
    publish("log.json")


@on_files
@pytest.mark.parametrize("name", ["sales", "eu/sales"])
def test_late_write_to_stage_does_not_change_committed_file(backend, store, name):
    stage = commit(backend, store.claim_dataset(name, Grant(5)), OLD)
    backend.put(f"{stage.path}/day=1/part-0", b"late")
    assert contents(store.snapshot(name)) == OLD
    store.claim_dataset(name, Grant(6))
    backend.open(retention=0).sweep(name)
    assert (contents(store.snapshot(name)), backend.versions()) == (OLD, 1)


@on_files
def test_file_open_for_writing_prevents_commit(store, dataset):
    with (
        ExitStack() as stragglers,
        pytest.raises(StoreFailed, match="part"),
        dataset.stage() as stage,
        # The file is closed here before the commit, but the child process still has it open.
        Path(stage.path, "part").open("wb") as file,
    ):
        stragglers.enter_context(subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=file))
    assert contents(store.snapshot("sales")) == OLD


@on_files
def test_hard_linked_file_keeps_mode_and_modification_is_detected(backend, store, dataset, tmp_path):
    backend.put(source := tmp_path / "source.csv", b"mine")
    source.chmod(0o664)
    with source.open("rb"), dataset.stage() as stage:  # Readers do not prevent a commit.
        Path(stage.path, "part").hardlink_to(source)
    assert (contents(store.snapshot("sales")), source.stat().st_mode & 0o777) == ({"part": b"mine"}, 0o664)
    source.write_bytes(b"changed")
    with pytest.raises(StoreFailed, match="part"):
        store.snapshot("sales")


@on_files
@pytest.mark.parametrize("source", ["sales", "eu/sales", "report"])
def test_hard_link_to_a_published_file_prevents_commit(backend, store, dataset, source):
    commit(backend, store.claim_dataset("eu/sales", Grant(5)), OLD)  # its files have two names
    store.claim("report", Grant(5)).write(b"one")
    published = max(store.snapshot(source).files)
    with pytest.raises(StoreFailed, match=r"kept: it is a hard link.*copyfile"), dataset.stage() as stage:
        Path(stage.path, "kept").hardlink_to(published)
    assert (contents(store.snapshot("sales")), Path(published).read_bytes()) == (OLD, b"one")
    with dataset.stage() as stage:
        shutil.copyfile(published, Path(stage.path, "kept"))
    assert contents(store.snapshot("sales")) == {"kept": b"one"}


@on_files
@pytest.mark.parametrize("keep_path", [False, True])
def test_hard_links_to_the_programs_own_files_are_committed_in_every_version(store, dataset, tmp_path, keep_path):
    (tmp_path / "source").write_bytes(b"outside")
    for _ in range(3):
        with dataset.stage(keep_path=keep_path) as stage:
            Path(stage.path, "a").write_bytes(b"inside")
            Path(stage.path, "b").hardlink_to(Path(stage.path, "a"))
            Path(stage.path, "c").hardlink_to(tmp_path / "source")
        assert contents(store.snapshot("sales")) == {"a": b"inside", "b": b"inside", "c": b"outside"}


@pytest.mark.parametrize("backend", ["obstore", *slow("s3")], indirect=True)
def test_object_at_stage_path_prevents_commit(backend, store, dataset):
    with pytest.raises(StoreFailed, match="itself"), dataset.stage(allow_empty=True) as stage:
        backend.put(stage.path, b"data")
    assert (contents(store.snapshot("sales")), backend.versions()) == (OLD, 1)


@pytest.mark.parametrize("backend", ["xattr", "obstore", *slow("s3")], indirect=True)
def test_write_after_commit_with_keep_path_is_detected(backend, store, dataset):
    stage = commit(backend, dataset, OLD, keep_path=True)
    for name in ("day=1/part-0.idx", ".cache"):  # a reader's files
        backend.put(f"{stage.path}/{name}", b"index")
    with pytest.warns(RuntimeWarning, match="cache.*did not include every file"):
        assert contents(store.snapshot("sales")) == OLD
    backend.put(f"{stage.path}/extra", b"late")
    with pytest.warns(RuntimeWarning, match="2 more"):
        snapshot = store.snapshot("sales")
    with pytest.raises(StoreFailed, match=r"'?extra'? in .* read snapshot\.files"):
        os.fspath(snapshot.path)
    with snapshot.open("rb", file=snapshot.files[-1]) as file:
        assert (len(snapshot.files), file.read()) == (len(OLD), b"one")
    backend.put(f"{stage.path}/day=1/part-0", b"ONE")
    with suppress(FileNotFoundError):
        os.utime(f"{stage.path}/day=1/part-0", (0, 0))  # File timestamps have a coarse resolution.
    with pytest.warns(RuntimeWarning, match="3 more"):
        store.snapshot("sales")
    backend.put(f"{stage.path}/day=1/part-0", b"longer")
    with pytest.raises(StoreFailed, match="part-0"):
        store.snapshot("sales")


@on_files
def test_warning_names_copy_as_cause_of_changed_modification_time(store, dataset):
    os.utime(store.snapshot("sales").files[0], (0, 0))
    with pytest.warns(RuntimeWarning, match="harmless if the store was copied or restored"):
        assert contents(store.snapshot("sales")) == OLD


@pytest.mark.slow
@on_files
def test_pyarrow_and_duckdb_read_partition_column(backend, store, dataset):
    import duckdb
    import pandas as pd
    import pyarrow.parquet as pq

    with dataset.stage() as stage:
        pd.DataFrame({"day": [1, 2], "amount": [10, 20]}).to_parquet(stage.path, partition_cols=["day"])
        inodes = {path.stat().st_ino for path in Path(stage.path).glob("*/*")}
    snapshot = store.snapshot("sales")
    assert {Path(path).stat().st_ino for path in snapshot.files} == inodes  # The files were not copied.
    for path in (snapshot.path, backend.root / "sales"):
        assert pq.read_table(path).to_pydict() == {"day": [1, 2], "amount": [10, 20]}
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        for files in (snapshot.files, f"{backend.root}/sales/**/*.parquet"):
            query = "SELECT day, amount FROM read_parquet(?) ORDER BY day"
            assert database.execute(query, [files]).fetchall() == [(1, 10), (2, 20)]


@on_files
def test_links_and_existing_directories_are_rejected(backend, store, dataset, tmp_path):
    with pytest.raises(StoreFailed, match="symbolic"), dataset.stage() as stage:
        Path(stage.path, "link").symlink_to(tmp_path)
    assert contents(store.snapshot("sales")) == OLD
    backend.put(backend.root / "legacy" / "a", b"mine")
    with pytest.raises(UnsafeStore):
        store.claim_dataset("legacy", Grant(5))
    assert store.mark("legacy") is None


@on_files
def test_copied_store_works_at_new_location(backend, dataset, tmp_path):
    subprocess.run(["cp", "-a", backend.root, tmp_path / "copy"], check=True)
    assert (tmp_path / "copy" / "sales").resolve().is_relative_to(tmp_path / "copy")
    assert contents(FileReceiver(tmp_path / "copy").snapshot("sales")) == OLD


@on_files
@pytest.mark.parametrize(("file_mode", "directory_bits"), [(0o644, 0o011), (0o640, 0o010), (0o600, 0)])
def test_file_mode_applies_to_files_and_parent_directories(backend, file_mode, directory_bits):
    umask = os.umask(0o077)
    try:
        store = backend.open(file_mode=file_mode)
        commit(backend, store.claim_dataset("sales", Grant(5)), OLD)
        commit(backend, store.claim_dataset("eu/sales", Grant(5)), OLD)
        store.claim_folder("folder", Grant(5)).write("a", b"")
        with store.claim("stream", Grant(5)).open("w"):
            pass
    finally:
        os.umask(umask)
    snapshots = store.snapshot("stream").path, *store.snapshot("eu/sales").files
    for name in ("sales/day=1/part-0", "folder/a", "stream", *snapshots):
        path = (backend.root / name).resolve()
        assert path.stat().st_mode & 0o777 == file_mode
        modes = {each.stat().st_mode & 0o033 for each in path.parents if each.is_relative_to(backend.root)}
        assert modes == {directory_bits}


@on_files
def test_snapshot_ignores_a_temporary_file_that_disappears(store, dataset, monkeypatch):
    monkeypatch.setattr(Path, "iterdir", lambda path, listing=Path.iterdir: [*listing(path), path / "gone.tmp"])
    assert contents(store.snapshot("sales")) == OLD
