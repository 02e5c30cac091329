"""Backward compatibility of the lock data stored in etcd."""

import json
from base64 import b64encode
from pathlib import Path

import pytest

from zkfence.etcd import EtcdLock

from .tools.etcd import NAME, NAMESPACE, describe, kv


@pytest.mark.parametrize("stored", sorted(Path(__file__).parent.glob("*/etcd.json")), ids=lambda path: path.parent.name)
def test_lock_held_by_old_version_is_respected_and_tokens_increase(stored, zkfence_etcd):
    recorded = json.loads(stored.read_text())
    for key, value in recorded["keys"].items():
        kv(zkfence_etcd, "put", key=key, value=value)
    with zkfence_etcd.client() as client:
        lock = EtcdLock(client, NAME, namespace=NAMESPACE, ttl=60)
        (holder,) = lock.contenders()
        assert describe(holder) == recorded["holder"]
        assert lock.try_acquire() is None

        kv(zkfence_etcd, "deleterange", key=b64encode(holder.path.encode()).decode())

        with lock.acquire(timeout=60) as grant:
            assert grant.stamp("any").lock == recorded["lock"]
            assert grant.token > holder.token >= recorded["token"]
