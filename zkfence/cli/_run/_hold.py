"""Acquires the lock, claims the resource and builds the command's environment."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from zkfence_receivers._urls._open import gateway_key, open_url
from zkfence_receivers._urls._parse import StoreUrl, absolute
from zkfence_receivers.words import StaleToken, Stamp, check_name

from ... import FencedLock, FencedSemaphore
from ..._config._settings import Config
from ..._connect import open_client

_SLOT: Final = "{slot}"
_HOLDERS: Final = "ZKFENCE_RUN_HOLDERS"  # the holders of all enclosing runs, for deadlock detection
_USUAL: Final = 0.45  # fraction of the session timeout that a healthy session always has left
_LOOK: Final = 0.05  # seconds


@dataclass(frozen=True, slots=True)
class Wish:
    """The options of ``zkfence run``. ``headers`` is the file that contains the stamp while the lock is held."""

    lock: str
    config: Config
    info: str
    permits: int | None
    timeout: float | None
    store: str | None
    resource: str | None
    headers: Path
    hold_at_least: float
    signal_main_only: bool
    temporary: bool

    def check(self) -> None:
        """Raise ValueError if the lock name or the store URL is invalid."""
        check_name(self.lock, "lock")
        if self.store is not None:
            StoreUrl(self.store)


class Hold:
    """A held lock, with its ZooKeeper connection.

    ``session_timeout`` is the negotiated timeout in seconds. ``environment`` has the variables for the command.
    """

    def __init__(self, wish: Wish) -> None:
        """Connect, acquire the lock and claim the resource. Errors of these steps propagate."""
        with ExitStack() as ends:
            self._client = ends.enter_context(open_client(wish.config))
            self.session_timeout = self._client.negotiated_timeout or wish.config.session_timeout
            options: dict[str, Any] = {"info": wish.info, "acl": wish.config.acl, "temporary": wish.temporary}
            lock = (
                FencedLock(self._client, wish.lock, **options)
                if wish.permits is None
                else FencedSemaphore(self._client, wish.lock, permits=wish.permits, **options)
            )
            self.grant = ends.enter_context(lock.acquire(timeout=wish.timeout))
            self.acquired_at = time.monotonic()
            slot = "" if self.grant.slot is None else str(self.grant.slot)
            resource = (wish.resource or wish.lock).replace(_SLOT, slot or _SLOT)
            headers = {} if wish.store is None else self._claim(StoreUrl(wish.store), resource)
            # Omit the op number, because the command may send several requests.
            stamp = replace(self.grant.stamp(resource), op=None)
            self.environment = {
                "ZKFENCE_TOKEN": str(stamp.token),
                "ZKFENCE_LOCK": stamp.lock,
                "ZKFENCE_HOLDER": stamp.holder,
                "ZKFENCE_SENDER": _sender(stamp),
                "ZKFENCE_STAMP": stamp.to_json(),
                "ZKFENCE_SLOT": slot,
                "ZKFENCE_RESOURCE": resource,
                "ZKFENCE_RUN_STORE": absolute(wish.store) if wish.store else "",
                _HOLDERS: urlencode([*parse_qsl(os.environ.get(_HOLDERS, "")), (wish.lock, stamp.holder)]),
                "ZKFENCE_HEADERS": ends.enter_context(_written(wish.headers, stamp, headers)),
            }
            self._await_heartbeat()
            self._ends = ends.pop_all()

    def _claim(self, store: StoreUrl, resource: str) -> dict[str, str]:
        """Claim the resource, and return the additional HTTP headers for the command."""
        if store.kind in ("file", "sqlite") and not Path(store.address).exists():  # a typo would create a new store
            raise ValueError(f"{store.address} does not exist. Check the path, or create it first")
        with open_url(store) as receiver:
            try:  # without a request number, so that the command can number its own requests from 1
                receiver.claim(resource, replace(self.grant.stamp(resource), op=None))
            except StaleToken as error:
                raise self.grant.diagnose(error) from None
        key = gateway_key(store.options.get("key_file")) if store.kind == "gateway" else None
        return {"Fencing-Claimed": "yes"} | ({"Authorization": f"Bearer {key()}"} if key else {})

    def _await_heartbeat(self) -> None:
        """Wait for heartbeats to extend the lease, which is short after a slow connect. A command that started
        earlier could be terminated needlessly.
        """
        latest = time.monotonic() + self.session_timeout * _USUAL
        while 0 < self.grant.remaining() < self.session_timeout * _USUAL and time.monotonic() < latest:
            time.sleep(_LOOK)

    def close(self, *, answered: bool) -> None:
        """Release the lock. Unless ZooKeeper is ``reachable``, stop the client first, because a release would block."""
        if not answered:
            self._client.stop()
        self._ends.close()


def _sender(stamp: Stamp) -> str:
    """Format the stamp as the sender argument of the Redis functions (``zkfence docs redis-protocol``)."""
    lengths = f"{len(stamp.lock.encode())} {len(stamp.holder.encode())}"
    return f"{stamp.token} {lengths} {stamp.lock} {stamp.holder}"


@contextmanager
def _written(path: Path, stamp: Stamp, more: dict[str, str]) -> Iterator[str]:
    """Write the stamp's headers to a private file for ``curl -H @FILE``, and delete the file on exit."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.writelines(f"{name}: {value}\n" for name, value in (stamp.to_headers() | more).items())
        yield str(path)
    finally:
        path.unlink(missing_ok=True)
