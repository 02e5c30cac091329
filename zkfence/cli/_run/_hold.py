"""The lock, and what the command is told of it."""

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
_HOLDERS: Final = "ZKFENCE_RUN_HOLDERS"  # of all enclosing runs, for deadlock detection
_USUAL: Final = 0.45  # of the session timeout: what a healthy session always has left
_LOOK: Final = 0.05  # seconds between two looks


@dataclass(frozen=True, slots=True)
class Wish:
    """Which lock is to be held, and how. ``headers``: the file that is to have the stamp, meanwhile."""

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
        """Raise ValueError for what can never be held."""
        check_name(self.lock, "lock")
        if self.store is not None:
            StoreUrl(self.store)


class Hold:
    """A lock that is held, from the first connection on.

    ``session_timeout`` is what the servers have granted, in seconds. ``environment``: for the command.
    """

    def __init__(self, wish: Wish) -> None:
        """Raises what `connect`, ``acquire`` and the store raise."""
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
            # Without the number of one request: the command may send several.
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
        """Returns the additional headers for the command."""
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
        """After a slow connect, the session is proved for a moment only, until the heartbeat has come twice: a command
        that began earlier might be ended for nothing."""
        latest = time.monotonic() + self.session_timeout * _USUAL
        while 0 < self.grant.remaining() < self.session_timeout * _USUAL and time.monotonic() < latest:
            time.sleep(_LOOK)

    def close(self, *, answered: bool) -> None:
        """Give the lock back. ``answered``: whether ZooKeeper has, lately. Otherwise a release would wait for it."""
        if not answered:
            self._client.stop()
        self._ends.close()


def _sender(stamp: Stamp) -> str:
    """As the functions in Redis want it: `zkfence receiver redis deploy` describes them."""
    lengths = f"{len(stamp.lock.encode())} {len(stamp.holder.encode())}"
    return f"{stamp.token} {lengths} {stamp.lock} {stamp.holder}"


@contextmanager
def _written(path: Path, stamp: Stamp, more: dict[str, str]) -> Iterator[str]:
    """The stamp's headers, in a new file for ``curl -H @FILE`` that only this user can read."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.writelines(f"{name}: {value}\n" for name, value in (stamp.to_headers() | more).items())
        yield str(path)
    finally:
        path.unlink(missing_ok=True)
