"""Mark retirement, which replaces a store's marks of finished locks with a single floor."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kazoo.client import KazooClient

from zkfence_receivers import Receiver
from zkfence_receivers.words import InvalidName, Token, check_name

from .._config._settings import namespace_of
from .._core._floor import find_floor
from .._core._layout import Layout
from .._locks._lock import run_steps
from .._session._session import Session
from ._repair import name_of


@dataclass(frozen=True, slots=True)
class Retirement:
    """The result of `retire_marks`. See that function for the fields."""

    floor: Token
    retired: int
    oldest_lock: str | None
    oldest_lock_in_use: bool


def retire_marks(
    client: KazooClient,
    store: Receiver,
    prefix: str,
    *,
    namespace: str | None = None,
    all_upgraded: bool = False,
    dry_run: bool = False,
) -> Retirement:
    """Delete the marks that ``store`` keeps for finished locks whose names start with ``prefix``.

    The store first records a *floor*: the lowest token that a present or future grant of those locks can have. From
    then on, a resource without a mark rejects every token below it. Marks below the floor are then deleted in small
    batches, unless their resource has data. Workers can keep running, and it is safe to interrupt and to repeat.

    A retired resource is no longer bound to its lock, and rejects the delegates of grants that were released.

    The result has the ``floor``, the number of marks ``retired``, and the name of the ``oldest_lock``, or ``None``. The
    floor cannot pass that lock until ZooKeeper has removed it; ``oldest_lock_in_use`` tells whether it has contenders.

    :param store: A blocking PostgreSQL, MySQL, SQLite, Redis or memory receiver. Others raise `ReceiverError`.
    :param prefix: The start of the lock names, not a pattern. An empty prefix selects all locks of the namespace.
    :param namespace: Defaults to the client's.
    :param all_upgraded: Confirms that every client of the store checks floors. Redis requires it, because an older
        client would accept a stale write.
    :param dry_run: Change nothing, and estimate the result.

    Raises `NotConnected`, `AccessDenied`, `RepairRefused` if the namespace does not exist, and the store's errors.
    """
    return retire(client, store, prefix, namespace=namespace, all_upgraded=all_upgraded, dry_run=dry_run)


def retire(
    client: KazooClient,
    store: Receiver,
    prefix: str,
    *,
    namespace: str | None = None,
    all_upgraded: bool,
    dry_run: bool,
    on_locks: Callable[[int, int], object] = lambda done, total: None,
    on_marks: Callable[[int], object] = lambda done: None,
) -> Retirement:
    """Like `retire_marks`, with progress callbacks."""
    if not isinstance(client, KazooClient):
        raise TypeError(f"client must be a KazooClient, as returned by zkfence.connect(), got {type(client).__name__}")
    if not isinstance(store, Receiver):
        raise TypeError(
            f"store must be a blocking receiver, got {type(store).__module__}.{type(store).__name__}. With asyncio, "
            "open a blocking one and call retire_marks in asyncio.to_thread"
        )
    check_prefix(prefix)
    store._check_retirement(all_upgraded=all_upgraded or dry_run)
    session, layout = Session.of(client), Layout(namespace_of(client, namespace))
    session.check_usable("")
    found = run_steps(session, find_floor, layout, prefix, on_locks, estimate=dry_run)
    stored_prefix, floor = f"{found.namespace_id}/{prefix}", Token.of(found.epoch, 0)
    if dry_run:
        floor = max(floor, store._floors().get(stored_prefix, floor))
        retired = store._count_retirable(stored_prefix, floor)
    else:
        floor = store._raise_floor(stored_prefix, floor, all_upgraded=all_upgraded)
        retired = 0
        for count in store._retire(stored_prefix):
            retired += count
            on_marks(retired)
    return Retirement(floor, retired, name_of(found.lock) if found.lock else None, found.is_in_use)


def check_prefix(prefix: str) -> None:
    if prefix != "" and check_name(prefix, "lock").endswith("*"):
        scope = "" if prefix.rstrip("*") else " to select every lock in the namespace"
        raise InvalidName(
            f"the prefix is the start of the lock names, not a pattern: use {prefix.rstrip('*')!r}{scope}"
        )
