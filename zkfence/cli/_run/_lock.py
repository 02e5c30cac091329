"""Acquires the lock, claims the resource and builds the command's environment."""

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
_HEALTHY_LEASE: Final = 0.45  # fraction of the session timeout that a healthy session always has left
_POLL_INTERVAL: Final = 0.05  # seconds


@dataclass(frozen=True, slots=True)
class LockOptions:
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
        check_name(self.lock, "lock")
        if self.store is not None:
            StoreUrl(self.store)


class AcquiredLock:
    """A held lock, with its ZooKeeper connection.

    ``session_timeout`` is the negotiated timeout in seconds. ``environment`` has the variables for the command.
    """

    def __init__(self, options: LockOptions) -> None:
        with ExitStack() as stack:
            self._client = stack.enter_context(open_client(options.config))
            self.session_timeout = self._client.negotiated_timeout or options.config.session_timeout
            kwargs: dict[str, Any] = {"info": options.info, "acl": options.config.acl, "temporary": options.temporary}
            lock = (
                FencedLock(self._client, options.lock, **kwargs)
                if options.permits is None
                else FencedSemaphore(self._client, options.lock, permits=options.permits, **kwargs)
            )
            self.grant = stack.enter_context(lock.acquire(timeout=options.timeout))
            self.acquired_at = time.monotonic()
            slot = "" if self.grant.slot is None else str(self.grant.slot)
            resource = (options.resource or options.lock).replace(_SLOT, slot or _SLOT)
            headers = {} if options.store is None else self._claim(StoreUrl(options.store), resource)
            # Omit the op number, because the command may send several requests.
            stamp = replace(self.grant.stamp(resource), op=None)
            self.environment = {
                "ZKFENCE_TOKEN": str(stamp.token),
                "ZKFENCE_LOCK": stamp.lock,
                "ZKFENCE_HOLDER": stamp.holder,
                "ZKFENCE_SENDER": _redis_sender(stamp),
                "ZKFENCE_STAMP": stamp.to_json(),
                "ZKFENCE_SLOT": slot,
                "ZKFENCE_RESOURCE": resource,
                "ZKFENCE_RUN_STORE": absolute(options.store) if options.store else "",
                _HOLDERS: urlencode([*parse_qsl(os.environ.get(_HOLDERS, "")), (options.lock, stamp.holder)]),
                "ZKFENCE_HEADERS": stack.enter_context(_headers_file(options.headers, stamp, headers)),
            }
            self._await_heartbeat()
            self._stack = stack.pop_all()

    def _claim(self, store: StoreUrl, resource: str) -> dict[str, str]:
        """Claim the resource, and return the additional HTTP headers for the command."""
        if store.kind in ("file", "sqlite") and not Path(store.address).exists():  # a typo would create a new store
            raise ValueError(f"{store.address} does not exist. Check the path, or create it first")
        with open_url(store) as receiver:
            try:  # omit the op number, so that the command can number its own requests from 1
                receiver.claim(resource, replace(self.grant.stamp(resource), op=None))
            except StaleToken as error:
                raise self.grant.diagnose(error) from None
        key = gateway_key(store.options.get("key_file")) if store.kind == "gateway" else None
        return {"Fencing-Claimed": "yes"} | ({"Authorization": f"Bearer {key()}"} if key else {})

    def _await_heartbeat(self) -> None:
        """Wait until heartbeats have extended the lease. After a slow connect, it may be too short to run a command."""
        latest = time.monotonic() + self.session_timeout * _HEALTHY_LEASE
        while 0 < self.grant.remaining() < self.session_timeout * _HEALTHY_LEASE and time.monotonic() < latest:
            time.sleep(_POLL_INTERVAL)

    def close(self, *, reachable: bool) -> None:
        """Release the lock. If ZooKeeper is unreachable, stop the client first, because the release would block."""
        if not reachable:
            self._client.stop()
        self._stack.close()


def _redis_sender(stamp: Stamp) -> str:
    """Format the stamp as the sender argument of the Redis functions (``zkfence docs redis-protocol``)."""
    lengths = f"{len(stamp.lock.encode())} {len(stamp.holder.encode())}"
    return f"{stamp.token} {lengths} {stamp.lock} {stamp.holder}"


@contextmanager
def _headers_file(path: Path, stamp: Stamp, more: dict[str, str]) -> Iterator[str]:
    """Write the stamp's headers to a private file for ``curl -H @FILE``, and delete the file on exit."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.writelines(f"{name}: {value}\n" for name, value in (stamp.to_headers() | more).items())
        yield str(path)
    finally:
        path.unlink(missing_ok=True)
