"""Queue for a session's background work, such as deleting and verifying nodes."""

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from kazoo.client import KazooClient

from .._logging import get_logger

_log: Final = get_logger()


class JobQueue:
    """A queue of jobs that run sequentially in one thread, which exits when the queue is empty."""

    def __init__(self, client: KazooClient, lock: threading.Lock) -> None:
        self._client = client
        self.lock = lock  # shared with the session, which replaces it after a fork
        self._queue: deque[Callable[[], None]] = deque()
        self._is_running = False

    def submit(self, job: Callable[[], None], *, first: bool = False) -> None:
        if first:
            self._queue.appendleft(job)
        else:
            self._queue.append(job)
        self.ensure_running()

    def ensure_running(self) -> None:
        """Start the worker thread if jobs are queued and it is not running."""
        is_starting = False
        try:
            with self.lock:
                if self._is_running or not self._queue:
                    return
                is_starting = self._is_running = True
            self._client.handler.spawn(self._run)  # outside the lock: eventlet runs a new greenlet immediately
        except BaseException:  # no thread is available, or Ctrl-C; the next job or heartbeat tries again
            if is_starting:
                self._is_running = False
            raise

    def _run(self) -> None:
        while True:
            with self.lock:
                if not self._queue:
                    self._is_running = False
                    return
                job = self._queue.popleft()
            try:
                job()
            except Exception:
                _log.exception("a background step of a lock failed")
