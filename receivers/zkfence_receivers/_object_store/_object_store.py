"""ObjectStoreReceiver: Azure Blob Storage and Google Cloud Storage, by obstore."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from .._durations import Duration
from .._versioned import RETENTION
from ._backoff import Backoff
from ._objects import Objects
from ._receiver import BucketReceiver

if TYPE_CHECKING:
    from ._obstore import AnyStore


class ObjectStoreReceiver(BucketReceiver):
    """Keeps marks and data in a container of Azure Blob Storage or a bucket of Google Cloud Storage.

    ::

        store = ObjectStoreReceiver(AzureStore("my-container", account_name="shop"), prefix="reports")
        with lock as grant:
            report = store.claim("report-7", grant)

    ``store`` is an ``AzureStore`` or a ``GCSStore`` of ``obstore.store``; its timeouts and retries are followed. (A
    ``MemoryStore`` does for tests.) Threads may share it. ``timeout`` is the number of seconds after which a request
    that others keep overtaking, that is one too many for the store, or that gets no clear answer, is not tried again.

    ``prefix`` begins every key. The objects are those of `S3Receiver`, and so are the guarantees.

    ``durability="verify"``: before the first request, objects of its own are written to find out whether the store
    keeps conditions, for several writers at once too. Where it does not, every request raises `UnsafeStore`. Lifecycle
    rules are not read: let none remove or archive anything under ``<prefix>/.zkfence/``. ``durability="asserted"``: you
    know better, and nothing is tried.

    Nothing is sent when it is made: errors come with the first request. Those of obstore never come out: `StoreFailed`
    and `StoreBusy` where nothing was changed, `OutcomeUnknown` where that is not certain.
    """

    def __init__(
        self,
        store: AnyStore,
        *,
        prefix: str = "zkfence",
        timeout: Duration = 20.0,
        retention: Duration = RETENTION,
        durability: Literal["verify", "asserted"] = "verify",
    ) -> None:
        from . import _obstore  # who has such a store has obstore; the name alone can be imported without it

        super().__init__(prefix=prefix, timeout=timeout, retention=retention, durability=durability)
        self._store = _obstore.check_store(store)
        self._make = _obstore.ObstoreObjects

    def _objects(self, backoff: Backoff) -> Objects:
        return self._make(self._store, backoff)
