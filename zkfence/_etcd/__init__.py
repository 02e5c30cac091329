"""Locks on etcd, exported by `zkfence.etcd`.

``_client`` sends requests to etcd's JSON gateway, with retries and failover. ``_lock`` implements the lock recipe.
``_grant`` has the grant and renews its lease.
"""

from typing import Any, Final
from weakref import WeakValueDictionary

# Every EtcdClient by id(). It is here so that exit_on_signals can close them without importing urllib3.
clients: Final[WeakValueDictionary[int, Any]] = WeakValueDictionary()
