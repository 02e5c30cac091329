"""Tests for examples/etcd_lock.py."""

from pathlib import Path

import pytest

import zkfence
from examples.etcd_lock import add_line
from zkfence._session._lease import now
from zkfence.etcd import EtcdLock
from zkfence.testing import LocalEtcd
from zkfence_receivers import FileReceiver, StaleToken

from ..tools.waiting import TIMEOUT


def test_replaced_holder_cannot_append(zkfence_etcd: LocalEtcd, tmp_path: Path) -> None:
    with zkfence_etcd.client() as etcd, zkfence_etcd.client() as other, FileReceiver(tmp_path) as store:

        def lose_lock() -> str:
            [holder] = EtcdLock(other, "diary").contenders()
            other.ask("lease/revoke", {"ID": int(holder.path.rpartition("/")[2], 16)}, now() + TIMEOUT)
            add_line(other, store, lambda: "new")
            return "late"

        with pytest.raises((zkfence.LockLost, StaleToken)):
            add_line(etcd, store, lose_lock)
    assert (tmp_path / "diary").read_bytes() == b"new\n"
