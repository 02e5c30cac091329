"""Conformance tests for streams, snapshots and datasets."""

from contextlib import suppress

import pytest

from ..._receiver import Handle, Receiver
from ..._versions._receiver import VersionedReceiver
from ...words import StaleToken
from .._grant import Grant
from ._base import Checks
from ._bench import Bench


class StagingChecks(Checks):
    """Every receiver inherits streams and snapshots. Datasets are checked in the stores that have them."""

    def test_a_stream_is_committed_as_a_whole_or_not_at_all(self, bench: Bench) -> None:
        handle = _claim(bench, 5)
        with handle.open("wb") as file:
            file.write(b"one ")
            file.flush()
            assert bench.data() is None
            file.write(b"two")
        with suppress(ZeroDivisionError), handle.open("wb") as file, file:
            file.write(b"partial")
            raise ZeroDivisionError
        assert (bench.data(), bench.mark().written) == (b"one two", 5)

    def test_a_stream_does_not_block_a_successor_and_is_then_rejected(self, bench: Bench) -> None:
        with pytest.raises(StaleToken), _claim(bench, 5).open("wb") as file:  # noqa: PT012
            file.write(b"stale")
            file.flush()
            bench.open().claim("r", Grant(6)).write(b"new")
        assert bench.data() == b"new"

    def test_open_files_and_snapshots_see_one_version(self, bench: Bench) -> None:
        handle = _claim(bench, 5)
        assert _snapshots(bench).snapshot(bench.store, "r") is None
        handle.write(b"first")
        snapshot = _snapshots(bench).snapshot(bench.store, "r")
        assert snapshot is not None
        with handle.open("rb") as file:
            _claim(bench, 6).write(b"second")
            file.seek(2)
            assert file.read() == b"rst"
        with snapshot.open("rb") as file:
            assert (file.read(), snapshot.token, snapshot.size) == (b"first", 5, 5)
        bench.refused([lambda: handle.open("rb")], StaleToken)

    def test_a_dataset_is_committed_only_by_the_newest_holder(self, bench: Bench) -> None:
        store = bench.store
        if not isinstance(store, VersionedReceiver):
            pytest.skip("this store does not support datasets")
        with pytest.raises(StaleToken), store.claim_dataset("r", Grant(5)).stage(allow_empty=True):
            successor = store.claim_dataset("r", Grant(6))
        assert store.snapshot("r") is None
        with successor.stage(allow_empty=True):
            assert store.sweep("r") == 0
        snapshot = bench.open().snapshot("r")
        assert snapshot is not None
        assert (snapshot.token, snapshot.files) == (6, [])


# Call the base class's methods explicitly, because a third-party class may use `open` and `snapshot` for other things.
def _claim(bench: Bench, token: int) -> Handle:
    return Receiver.claim(bench.store, "r", Grant(token))


def _snapshots(bench: Bench) -> type[Receiver]:
    return type(bench.store) if isinstance(bench.store, VersionedReceiver) else Receiver
