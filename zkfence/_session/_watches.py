"""Delivery of watch events and connection changes to the drivers that wait for them."""

import threading
from collections import defaultdict
from collections.abc import Iterable
from typing import Final, Protocol

from .._client._handler import never_blocks
from .._core._operations import Deleted, Departure, PastHolder, Seal
from .._logging import get_logger

_log: Final = get_logger()


class Subscriber(Protocol):
    def changed(self, path: str, departure: Departure | None = None) -> None:
        """Handle a watch event on ``path``, or a connection change if ``path`` is empty. ``departure`` is the cause,
        if known. Called on kazoo's threads, so it must not block.
        """


class WatchDispatcher:
    """The subscribers of one session, keyed by node path. The empty path stands for connection changes."""

    def __init__(self, lock: threading.Lock) -> None:
        self.lock = lock  # shared with the session, which replaces it after a fork
        self._subscribers: dict[str, set[Subscriber]] = defaultdict(set)
        self._releasing: set[str] = set()  # watched nodes that a holder in this session is currently deleting

    @property
    def has_waiters(self) -> bool:
        """Whether any driver is subscribed to connection changes, as all waiting drivers are."""
        return bool(self._subscribers.get(""))

    def node_changed(self, path: str, seal: Seal | None, *, deleted: bool) -> None:
        if not deleted or path not in self._releasing:  # `end_release` reports this session's own releases
            self.notify(path, Deleted(path, seal) if deleted and seal else None)

    def notify(self, path: str, departure: Departure | None = None) -> None:
        with self.lock:
            subscribers = list(self._subscribers.get(path, ()))
        for subscriber in subscribers:
            try:
                subscriber.changed(path, departure)
            except Exception:  # e.g. no thread is available; other waiters and holders must still be notified
                _log.exception("could not notify a lock waiter of a change")

    def subscribe(self, path: str, subscriber: Subscriber) -> None:
        with self.lock:
            self._subscribers[path].add(subscriber)

    def unsubscribe(self, paths: Iterable[str], subscriber: Subscriber) -> None:
        with self.lock:
            for path in paths:
                subscribers = self._subscribers[path]
                subscribers.discard(subscriber)
                if not subscribers:
                    del self._subscribers[path]

    def is_awaited(self, path: str) -> bool:
        return path in self._subscribers

    def begin_release(self, holder: PastHolder) -> None:
        """Record that a holder in this session is about to delete its node. The caller must then call `end_release`."""
        self._releasing.add(holder.path)

    @never_blocks
    def end_release(self, holder: PastHolder, deleted: bool) -> None:
        """Notify the waiters for a holder's node. ``deleted`` is false if the deletion is unconfirmed."""
        self._releasing.discard(holder.path)
        self.notify(holder.path, holder if deleted else None)

    def forget_releases(self) -> None:
        """Discard pending releases after a disconnect. kazoo may have dropped them, and all waiters recheck anyway."""
        self._releasing.clear()
