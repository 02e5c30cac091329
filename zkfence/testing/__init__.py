"""Local servers and fault injection for testing workers.

`MemoryZooKeeper` is a test double that needs no Java. `LocalEnsemble`, `LocalEtcd`, `LocalRedis`, `LocalPostgres`,
`LocalMariaDB`, `LocalS3` and `LocalMoto` start server processes. `Zombie` pauses a worker until its session expires. A
POSIX system is required.

Source layout, for maintainers:

- ``plugin``: the pytest fixtures.
- ``_ensemble``, ``_node``: real ZooKeeper servers. ``_installation`` locates ZooKeeper and Java.
- ``_memory``: the test double, with its sessions in ``_memory_server``, its wire format in ``_memory_requests`` and its
  nodes in ``_memory_tree``.
- ``_etcd``: a real etcd server.
- ``_zombie``: pauses and resumes workers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from zkfence_receivers._shared import _exports

if TYPE_CHECKING:
    from zkfence_receivers.testing import (
        LocalMariaDB,
        LocalMoto,
        LocalPgBouncer,
        LocalPostgres,
        LocalRedis,
        LocalS3,
        LocalServerError,
        ServerFailed,
        ServerNotFound,
    )

    from ._ensemble import LocalEnsemble
    from ._etcd import LocalEtcd
    from ._memory import MemoryZooKeeper
    from ._node import LocalNode, Role
    from ._zombie import FindNode, Zombie, ZombieError, holding, waiting

__all__ = [
    "FindNode",
    "LocalEnsemble",
    "LocalEtcd",
    "LocalMariaDB",
    "LocalMoto",
    "LocalNode",
    "LocalPgBouncer",
    "LocalPostgres",
    "LocalRedis",
    "LocalS3",
    "LocalServerError",
    "MemoryZooKeeper",
    "Role",
    "ServerFailed",
    "ServerNotFound",
    "Zombie",
    "ZombieError",
    "holding",
    "waiting",
]

# Imported lazily, because every pytest run loads this package through the plugin.
_LAZY_EXPORTS: Final = {
    "FindNode": "._zombie",
    "LocalEnsemble": "._ensemble",
    "LocalEtcd": "._etcd",
    "LocalMariaDB": "zkfence_receivers.testing",
    "LocalMoto": "zkfence_receivers.testing",
    "LocalNode": "._node",
    "LocalPgBouncer": "zkfence_receivers.testing",
    "LocalPostgres": "zkfence_receivers.testing",
    "LocalRedis": "zkfence_receivers.testing",
    "LocalS3": "zkfence_receivers.testing",
    "LocalServerError": "zkfence_receivers.testing",
    "MemoryZooKeeper": "._memory",
    "Role": "._node",
    "ServerFailed": "zkfence_receivers.testing",
    "ServerNotFound": "zkfence_receivers.testing",
    "Zombie": "._zombie",
    "ZombieError": "._zombie",
    "holding": "._zombie",
    "waiting": "._zombie",
}


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> object:
    return _exports.import_lazily(__name__, _LAZY_EXPORTS, name)
