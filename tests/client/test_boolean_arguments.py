"""Tests that boolean arguments of the wrong type are parsed or rejected, never coerced with bool()."""

import ssl

import pytest

import zkfence
from zkfence.etcd import EtcdClient, EtcdLock
from zkfence.verify import Recorder
from zkfence_receivers import FileReceiver, HttpReceiver, MemoryReceiver, MySQLReceiver, SqliteReceiver, StoreFailed
from zkfence_receivers.conformance import Grant


def test_ambiguous_boolean_is_rejected(zkfence_memory, tmp_path):
    hosts = zkfence_memory.hosts
    with zkfence.connect(hosts) as zk, EtcdClient(hosts) as etcd, Recorder(tmp_path / "history") as recorder:
        calls = [
            *(
                (name, lambda **given: zkfence.connect(hosts, **given).stop())
                for name in ("tls", "verify", "check_hostname", "read_only")
            ),
            ("reentrant", lambda **given: zkfence.FencedLock(zk, "a", **given)),
            ("reentrant", lambda **given: zkfence.FencedLocks(zk, ["a"], **given)),
            ("raise_if_lost", lambda **given: zkfence.FencedSemaphore(zk, "a", permits=2, **given)),
            ("raise_if_lost", lambda **given: EtcdLock(etcd, "a", **given)),
            ("interrupt", zkfence.exit_on_signals),
            ("appending", lambda **given: recorder.receiver(MemoryReceiver(), **given)),
            ("read_only", lambda **given: FileReceiver(tmp_path, **given)),
            ("read_only", lambda **given: SqliteReceiver(tmp_path / "a.db", **given)),
            ("tls", lambda **given: HttpReceiver(f"https://{hosts}", **given)),
        ]
        for name, call in calls:
            for value in ("ca.pem", ["no"]):
                with pytest.raises((TypeError, ValueError), match=f"{name} must be"):
                    call(**{name: value})
    with pytest.raises(ValueError, match="ssl_verify_cert must be"):
        MySQLReceiver(f"mysql://{hosts}/db?ssl_verify_cert=ture")


def test_false_strings_are_parsed_as_false(zkfence_memory, tmp_path):
    with zkfence.connect(zkfence_memory.hosts, tls="false", connect_timeout=5) as zk:
        lock = zkfence.FencedLock(zk, "a", reentrant="No")
        with lock, pytest.raises(zkfence.WouldDeadlock):
            lock.acquire()
    with (
        FileReceiver(tmp_path) as store,
        pytest.raises(StoreFailed, match="allow_empty"),
        store.claim_dataset("d", Grant(8)).stage(allow_empty="0"),
    ):
        pass


@pytest.mark.parametrize("other", [{"ca": __file__}, {"certfile": __file__}, {"verify": False}, {"check_hostname": 0}])
def test_ssl_context_conflicts_with_other_tls_options(zkfence_memory, other):
    with pytest.raises(ValueError, match="cannot be combined"):
        zkfence.connect(zkfence_memory.hosts, tls=ssl.create_default_context(), **other)
