"""Shared workload with one temporary lock per entity. It retires marks continuously and replays old stamps."""

import random
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from kazoo.exceptions import KazooException

import zkfence
from zkfence_receivers import Handle, MarkCorrupt, Receiver, Refused, Stamp, ZkfenceError

from . import _tally
from ._context import Context

_LOCKS: Final = "/zkfence/locks"
_NAMES: Final = 30  # Keep this small, so that names are reused and deleted locks are recreated.
_JOURNAL_BYTES: Final = 600  # journal growth before switching to the next entity (about five jobs)
_CAN_RETIRE: Final = hasattr(zkfence, "retire_marks")
_LOCK_OPTIONS: Final[dict[str, Any]] = {"temporary": True} if _CAN_RETIRE else {}


def _is_rejection(error: ZkfenceError) -> bool:
    """Return whether the error means that the store rejected the request.

    zkfence 0.2.0 reports a retired mark as corrupt, and a token below the floor as a store failure. Both count as
    rejections.
    """
    return isinstance(error, Refused | MarkCorrupt) or "below the floor" in str(error)


class Entities[H: Handle]:
    """Job runner for per-entity locks. ``append(handle, job, token)`` adds an entry to the resource's ledger."""

    def __init__(
        self, context: Context, client: zkfence.Client, store: Receiver, append: Callable[[H, str, int], None]
    ) -> None:
        self._context, self._client, self._append = context, client, append
        self._store = store
        self._prefix = f"{context.program}-"
        self._saved: deque[tuple[str, Stamp]] = deque()
        self._seen: set[str] = set()
        _, _, release = context.worker.partition("-v")
        self._replays = f"rejected replays of {release}" if release else "rejected replays"
        for name in ("removed locks", "retired marks", self._replays):
            self._report(name, 0)

    def job(self) -> None:
        with suppress(ZkfenceError, KazooException):
            locks = {name for name in self._client.get_children(_LOCKS) if name.startswith(self._prefix)}
            self._replay(locks)
            if self._context.worker.endswith("-0"):
                self._count_and_tidy(locks)
            if _CAN_RETIRE:
                retired = zkfence.retire_marks(self._client, self._store, self._prefix, all_upgraded=True).retired
                self._report("retired marks", retired)
        self._write()

    def _write(self) -> None:
        # The journal size selects the entity, so all workers contend for the same one, even while its holder is paused.
        journal = self._context.journal
        entity = f"{self._prefix}{journal.path.stat().st_size // _JOURNAL_BYTES % _NAMES}"
        with zkfence.FencedLock(self._client, entity, **_LOCK_OPTIONS).acquire(timeout=1.0) as grant:
            job, token = self._context.new_job(), int(grant.token)
            try:
                with journal.attempt(job, token):
                    handle = cast(H, self._store.claim(entity, grant))
                    self._saved.append((entity, grant.delegate()))
                    self._context.slow_work(token)
                    self._append(handle, job, token)
            except ZkfenceError as error:
                if _is_rejection(error):
                    grant.check()
                    self._report("valid grant rejected", f"{job}: {error}")
                raise
            self._saved.append((entity, grant.stamp(entity)))

    def _count_and_tidy(self, locks: set[str]) -> None:
        """Count the locks that ZooKeeper removed, and occasionally delete idle locks left by zkfence 0.2.0."""
        from zkfence._admin import _locks  # zkfence 0.2.0 also imports this file, and has no such module

        self._report("removed locks", len(self._seen - locks))
        self._seen = locks
        if random.random() < 0.1:  # noqa: S311
            idle = _locks.find_idle(self._client, 0, pattern=f"{self._prefix}*")
            self._seen -= set(idle.lock_names)
            _locks.tidy(self._client, idle)

    def _replay(self, locks: set[str]) -> None:
        """Resend saved stamps whose lock and mark have been removed, and report any that the store accepts.

        If an outage interrupts a request, the next call retries it.
        """
        while self._saved:
            entity, stamp = self._saved[0]
            if entity in locks or self._store.mark(entity) is not None:
                return
            try:
                if stamp.op is None:
                    self._store.claim(entity, stamp)
                else:
                    self._store.apply_stamped(entity, b"stale", stamp)
            except ZkfenceError as error:
                if not _is_rejection(error):
                    raise
                self._report(self._replays, 1)
            else:
                self._report("accepted replay", f"{self._context.worker}: {stamp.to_json()}")
            self._saved.popleft()

    def _report(self, name: str, value: int | str) -> None:
        _tally.add(Path(self._context.options.history).parent, f"{self._context.program}: {name}", value)
