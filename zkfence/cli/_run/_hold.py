"""The lock, and what the command is told of it."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlencode

from kazoo.security import ACL

from zkfence_receivers import Receiver
from zkfence_receivers._paths import local_path
from zkfence_receivers.words import Stamp, check_name

from ... import FencedLock, FencedSemaphore, connect
from ..._client._hosts import read_hosts

_SLOT: Final = "{slot}"
_GATEWAY_KEY: Final = "ZKFENCE_GATEWAY_KEY"
_HOLDERS: Final = "ZKFENCE_RUN_HOLDERS"  # of all enclosing runs, for deadlock detection
_USUAL: Final = 0.45  # of the session timeout: what a healthy session always has left
_LOOK: Final = 0.05  # seconds between two looks


@dataclass(frozen=True, slots=True)
class Wish:
    """Which lock is to be held, and how. ``headers``: the file that is to have the stamp, meanwhile."""

    lock: str
    zk: str
    auth: list[tuple[str, str]]
    acl: list[ACL] | None
    namespace: str
    info: str
    permits: int | None
    timeout: float | None
    session_timeout: float
    store: str | None
    resource: str | None
    headers: Path
    hold_at_least: float
    signal_main_only: bool

    def check(self) -> None:
        """Raise ValueError for what can never be held."""
        read_hosts(self.zk)
        check_name(self.lock, "lock")
        if self.store is not None and not _is_gateway(self.store):
            from .._stores import AddressError, store_at  # most commands need no store

            try:
                store_at(self.store)
            except AddressError as error:
                raise ValueError(str(error)) from error


class Hold:
    """A lock that is held, from the first connection on.

    ``session_timeout`` is what the servers have granted, in seconds. ``environment``: for the command.
    """

    def __init__(self, wish: Wish) -> None:
        """Raises what `connect`, ``acquire`` and the store raise."""
        with ExitStack() as ends:
            self._client = ends.enter_context(connect(wish.zk, session_timeout=wish.session_timeout, auth=wish.auth))
            self.session_timeout = self._client.negotiated_timeout or wish.session_timeout
            lock = (
                FencedLock(self._client, wish.lock, namespace=wish.namespace, info=wish.info, acl=wish.acl)
                if wish.permits is None
                else FencedSemaphore(
                    self._client,
                    wish.lock,
                    permits=wish.permits,
                    namespace=wish.namespace,
                    info=wish.info,
                    acl=wish.acl,
                )
            )
            self.grant = ends.enter_context(lock.acquire(timeout=wish.timeout))
            self.acquired_at = time.monotonic()
            slot = "" if self.grant.slot is None else str(self.grant.slot)
            resource = (wish.resource or wish.lock).replace(_SLOT, slot or _SLOT)
            headers = {}
            if wish.store is not None:
                with _opened(wish.store) as receiver:
                    receiver.claim(resource, self.grant)
                headers["Fencing-Claimed"] = "yes"
                if _is_gateway(wish.store) and _GATEWAY_KEY in os.environ:
                    headers["Authorization"] = f"Bearer {os.environ[_GATEWAY_KEY]}"
            # Without the number of one request: the command may send several.
            stamp = replace(self.grant.stamp(resource), op=None)
            self.environment = {
                "ZKFENCE_TOKEN": str(stamp.token),
                "ZKFENCE_LOCK": stamp.lock,
                "ZKFENCE_HOLDER": stamp.holder,
                "ZKFENCE_SENDER": _sender(stamp),
                "ZKFENCE_SLOT": slot,
                "ZKFENCE_RESOURCE": resource,
                "ZKFENCE_RUN_STORE": _absolute(wish.store) if wish.store else "",
                _HOLDERS: urlencode([*parse_qsl(os.environ.get(_HOLDERS, "")), (wish.lock, stamp.holder)]),
                "ZKFENCE_HEADERS": ends.enter_context(_written(wish.headers, stamp, headers)),
            }
            self._await_heartbeat()
            self._ends = ends.pop_all()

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


def _absolute(url: str) -> str:
    """A URL of the same store that stays valid when the command changes its working directory."""
    if scheme := re.match("file:(//)?|sqlite:(///)?", url):
        path = local_path(url[scheme.end() :]).absolute()
        return f"{scheme[0]}{path}"
    return str(local_path(url).absolute()) if os.path.exists(local_path(url)) else url  # noqa: PTH110  # never raises


def _is_gateway(address: str) -> bool:
    return address.startswith(("http://", "https://"))


def _opened(address: str) -> AbstractContextManager[Receiver]:
    if _is_gateway(address):
        from zkfence_receivers import HttpReceiver

        return closing(HttpReceiver(address, key=os.environ.get(_GATEWAY_KEY)))
    return _opened_store(address)


@contextmanager
def _opened_store(address: str) -> Iterator[Receiver]:
    from .._stores import store_at

    with store_at(address).open() as (receiver, _):
        yield receiver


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
