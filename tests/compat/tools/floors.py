"""A sample floor, which has replaced the marks of temporary locks."""

import zkfence
from zkfence.testing import MemoryZooKeeper

from ...tools.waiting import eventually


def retire(store, prefix):
    """Use and retire two resources in a new namespace. Return the floor, and each resource's last stamp."""
    stamps = {}
    with MemoryZooKeeper() as server, zkfence.connect(server.hosts, session_timeout=30) as client:
        for name in (f"{prefix}1", f"{prefix}2"):
            with zkfence.FencedLock(client, name, temporary=True) as grant:
                store.claim(name, grant).delete()
                stamps[name] = grant.delegate().to_json()
        eventually(lambda: not client.get_children("/zkfence/locks"), "the locks are removed")
        result = zkfence.retire_marks(client, store, prefix, all_upgraded=True)
    assert result.retired == len(stamps)
    return {"floor": int(result.floor), "retired": stamps}
