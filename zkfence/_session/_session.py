"""Connection state and local deadline of a kazoo client's ZooKeeper session."""

from __future__ import annotations

import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Protocol, TypeVar
from weakref import WeakValueDictionary

from kazoo.client import KazooClient
from kazoo.protocol.states import EventType, KazooState, WatchedEvent

from .._client._client import Client
from .._client._handler import never_blocks
from .._client._internals import thread_started_at, xid_listener
from .._client._outage import PATIENCE
from .._client._session_timeout import handshake_sent_at, session_timeout_of
from .._core._attempt import Attempt
from .._core._cache import Cache
from .._core._layout import Layout
from .._core._operations import MOMENT, Check, Deleted, Departure, Exists, Multi, PastHolder, Seal, Throttled
from .._errors import ForkedError, NotConnected
from .._logging import get_logger
from . import _lease
from ._inherited_acl import InheritedAcl
from ._kazoo import Answers, AutoResetEvent, Kazoo, is_closed, is_from_leader, is_ready
from ._lease import BEAT_SHARE, Lease, warm_up
from ._node_quota import ContenderKey, NodeQuota

_log: Final = get_logger()
_MAX_TOUCH_AGE_SHARE: Final = 0.65  # of the session timeout; an older touch leaves too short a lease for a grant
_PROOF_TIME: Final = 1.0  # seconds for a backoff and one write

E = TypeVar("E", bound=NotConnected)


class Subscriber(Protocol):
    """A receiver of watch events and connection changes."""

    def changed(self, path: str, departure: Departure | None = None) -> None:
        """Handle a watch event on ``path``, or a connection change if ``path`` is empty. ``departure`` is the cause,
        if known. Called on kazoo's threads, so it must not block.
        """


class HeldLocksBase:
    """A session's interface to its held locks. This default holds none; `HeldLocks` is the implementation."""

    @property
    def any(self) -> bool:
        return False

    def has(self, path: str) -> bool:
        """Return whether the node at ``path`` is held."""
        return False

    def contenders(self) -> set[ContenderKey]:
        """Return the keys of all contenders that are held, or lost but not yet released."""
        return set()

    def node_changed(self, path: str, *, deleted: bool) -> None:
        """Handle a watch event. Like `session_lost` and `reconnected`, it runs on kazoo's thread and must not block."""

    def session_lost(self) -> None: ...

    def reconnected(self) -> None:
        """Restore the watches on held nodes after a reconnect."""

    def lease_over(self, is_expired: Callable[[], bool]) -> None:
        """Mark all locks as lost if ``is_expired()`` still holds after listing them, which spares newer grants."""

    def watch(self) -> bool:
        """Watch the unwatched nodes that have been held since the previous call, without blocking. Return whether
        newer unwatched nodes remain.
        """
        return False

    def poll_if_watches_stall(self) -> None:
        """Check the held nodes in the background while watch events are not delivered. Must not block."""

    def publish_grant_times(self) -> None:
        """Publish the grant times of long-held locks. Must not block."""


class Session:
    """The state of one kazoo client, shared by all of its locks.

    kazoo calls state listeners on its connection thread, which must never wait for a response. The listener therefore
    only wakes waiters and starts threads.
    """

    _by_client: Final[WeakValueDictionary[int, Session]] = WeakValueDictionary()
    _registry = threading.Lock()

    def __init__(self, client: KazooClient) -> None:
        self.client = client
        self.kazoo = Kazoo(client, self._watch)
        self.unsettled: dict[int, ContenderKey] = {}  # contenders whose nodes may exist but are not yet held
        self.quota = NodeQuota(self.unsettled)
        self.pending_removals: deque[Attempt] = deque()  # attempts whose nodes await background deletion
        self.changing = threading.Lock()  # guards the state of all holdings; held only briefly
        self.held_locks = HeldLocksBase()
        self.pid = os.getpid()
        self.lock = threading.Lock()  # guards subscribers, held locks and jobs; held only briefly
        self.epoch_versions: dict[str, int] = {}
        self.cache = Cache(self)
        self.readable_acls: tuple[object, ...] = ()  # ACLs under which this client could read its own node
        self._acls: dict[str, InheritedAcl] = {}
        self._wakers: dict[str, set[Subscriber]] = defaultdict(set)
        self._leaving: set[str] = set()  # awaited nodes that a local holder is currently deleting
        self._errands: deque[Callable[[], None]] = deque()
        self._errands_running = False
        self.session_id: int | None = None
        self.connection = 0
        self._warned_connection = 0
        self._lease = Lease()
        self.last_write_at = float("-inf")  # time of the last acknowledged write
        self._declared_timeout: float | None = None
        self._update_timeout()
        self._heartbeat = Heartbeat(self)
        now = self.now()
        self._disconnected_at = now if self.closed else float("-inf")  # lower bound on the next handshake
        self._sees_responses = isinstance(client, Client) and client._observe(self.touched, lambda: self.held_locks.any)
        self.needs_reads = False
        self.earliest_timeout = float("-inf")  # no acquisition times out before this time
        # An earlier handshake was not observed, but it cannot predate the client's connection thread.
        self._started_at = now if self.closed else thread_started_at(client)
        self._lease.connected(self._started_at, now)
        self._continue_xids = xid_listener(client)
        client.add_listener(self._state_changed)
        if client.state == KazooState.CONNECTED:
            self._update_session_id()

    @classmethod
    def of(cls, client: KazooClient) -> Session:
        """Return the client's session object, creating it on first use."""
        with cls._registry:
            session = cls._by_client.get(id(client))
            if session is None:
                session = cls._by_client[id(client)] = cls(client)
            return session

    @classmethod
    def all(cls) -> list[Session]:
        """Return all session objects in this process that have not been garbage collected."""
        with cls._registry:
            return list(cls._by_client.values())

    @classmethod
    def _after_fork(cls) -> None:
        """Replace the mutexes in a forked child, where the threads that held them no longer exist."""
        cls._registry = threading.Lock()
        for session in list(cls._by_client.values()):
            session.changing, session.lock = threading.Lock(), threading.Lock()

    def inherited_acl(self, layout: Layout) -> InheritedAcl | None:
        """Return the ACL source for nodes without an explicit ACL, or ``None`` if the client has a ``default_acl``."""
        if self.client.default_acl:
            return None
        known = self._acls.get(layout.namespace)
        return known or self._acls.setdefault(layout.namespace, InheritedAcl(self.client, layout))

    # --- SessionView methods for the protocol -----------------------------------------------------------------------

    now = staticmethod(_lease.now)

    def remaining(self) -> float:
        return self.deadline - self.now()

    def is_unbroken(self, seal: Seal) -> bool:
        """Return whether a seal is intact. A reconnect breaks it, even if kazoo keeps or restores its watches."""
        return self.kazoo.is_watching(seal) and seal.connection == self.connection

    def reserve(self, attempt: Attempt, path_length: int) -> None:
        """Reserve quota for one ephemeral node. Raises `TooManyLocks`."""
        self.quota.reserve(attempt, attempt.lock_name, len((self.client.chroot or "").encode()) + path_length)

    # --- liveness -----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """The time until which the session is guaranteed to be alive, or ``-inf`` before the first write."""
        return self._lease.ends_at(self.session_timeout)

    @property
    def deadline_is_verified(self) -> bool:
        """Whether the session timeout is known to be the negotiated one."""
        return self._timeout_is_verified

    def declare_timeout(self, seconds: float) -> None:
        """Record the negotiated session timeout as declared by the user. The shortest declared value applies."""
        with self.lock:
            self._declared_timeout = min(seconds, self._declared_timeout or seconds)
            self._update_timeout()

    def _update_timeout(self) -> None:
        self.session_timeout, self._timeout_is_verified = session_timeout_of(self.client, self._declared_timeout)

    def proved(self, sent_at: float) -> None:
        """Record that a quorum write of the current session, sent at ``sent_at``, was just acknowledged."""
        self.last_write_at = self.now()
        self._lease.proved(sent_at, self.last_write_at, self.session_timeout)

    def touched(self, sent_at: float) -> None:
        """Record that a request of the current session, sent at ``sent_at``, just got a response."""
        self._lease.touched(sent_at, self.now(), self.session_timeout)

    def expect_locks(self) -> None:
        """Prepare for the client's first lock. If its pings cannot be observed, send cheap periodic reads instead.

        A client that connected long ago has no lease until a write proves the first read. That delay must not make a
        free lock time out.
        """
        if self._sees_responses:
            return
        self.needs_reads = True
        if not self.closed:
            provable_at = self.now() + warm_up(self.session_timeout)
            if provable_at - self._started_at > self.session_timeout * _MAX_TOUCH_AGE_SHARE:
                self.earliest_timeout = provable_at + _PROOF_TIME
            self._start_reads()

    def _start_reads(self) -> None:
        with suppress(RuntimeError):  # no thread is available: the next grant retries, and raises
            self._heartbeat.start()

    def stalled(self) -> float:
        """Return the seconds for which this process recently stalled, or 0 if the stalls were too short to matter."""
        return self._heartbeat.stalled()

    def keep_alive(self) -> None:
        """Start the heartbeat before a caller holds or waits for a lock."""
        self._heartbeat.start()

    def watch_soon(self) -> None:
        """Schedule watches for newly held nodes."""
        self._heartbeat.watch_soon()

    def until_warning(self) -> float:
        """Return the seconds until holders must be notified that the lease is expiring."""
        return self._lease.warns_at(self.session_timeout) - self.now()

    def beat_due_at(self) -> float:
        """Return the time at which the next heartbeat is due while the session is in use."""
        return self._lease.beat_due_at(self.session_timeout)

    @property
    def closed(self) -> bool:
        """Whether the client is closed, so that all requests fail until it is restarted."""
        return is_closed(self.client)

    @property
    def ready(self) -> bool:
        """Whether the client is connected to a writable server."""
        return is_ready(self.client)

    @property
    def in_use(self) -> bool:
        """Whether any lock is held or awaited on this session."""
        return self.held_locks.any or bool(self._wakers.get(""))

    def explain(self, error: E) -> E:
        """Return a timeout error, with a more specific message if the client is connected to a read-only server."""
        if self.client.client_state == "CONNECTED_RO":
            message = (
                "the client is connected to a read-only ZooKeeper server, which has lost its quorum and cannot grant "
                "locks. Restore the quorum, or use a client without read_only=True"
            )
            error.args = (message,)
        return error

    def check_usable(self, lock_name: str) -> None:
        """Raise `ForkedError` in a forked child, or `NotConnected` if the client is closed."""
        if os.getpid() != self.pid:
            raise ForkedError(lock_name)
        if self.closed:
            raise NotConnected(
                "the ZooKeeper client is not started, or is closed: call start() first, or use zkfence.connect()"
            )

    # --- watches ------------------------------------------------------------------------------------------------

    @never_blocks
    def _watch(self, event: WatchedEvent, under: Seal | None = None) -> None:
        """Dispatch a kazoo watch event. An event without a path means that the connection and its watches were lost."""
        path = event.path
        if not path:
            self._wake("")
            return
        deleted = event.type == EventType.DELETED
        if not deleted or path not in self._leaving:  # otherwise `end_release` notifies the subscribers
            self._wake(path, Deleted(path, under) if deleted and under else None)
        self.held_locks.node_changed(path, deleted=deleted)

    def _wake(self, path: str, departure: Departure | None = None) -> None:
        with self.lock:
            subscribers = list(self._wakers.get(path, ()))
        for subscriber in subscribers:
            try:
                subscriber.changed(path, departure)
            except Exception:  # e.g. no thread is available; other waiters and holders must still be notified
                _log.exception("could not notify a lock waiter of a change")

    def subscribe(self, path: str, subscriber: Subscriber) -> None:
        """Subscribe to watch events on ``path``, or to connection changes if ``path`` is empty."""
        with self.lock:
            self._wakers[path].add(subscriber)
        if not path:
            self.keep_alive()

    def unsubscribe(self, paths: Iterable[str], subscriber: Subscriber) -> None:
        with self.lock:
            for path in paths:
                subscribers = self._wakers[path]
                subscribers.discard(subscriber)
                if not subscribers:
                    del self._wakers[path]

    def is_awaited(self, path: str) -> bool:
        return path in self._wakers

    def leaves(self, holder: PastHolder) -> None:
        """Record that a local holder is about to delete its node. The caller must then call `end_release`."""
        self._leaving.add(holder.path)

    @never_blocks
    def left(self, holder: PastHolder, deleted: bool) -> None:
        """Notify the waiters for a holder's node. ``deleted`` is false if the deletion is unconfirmed."""
        self._leaving.discard(holder.path)
        self._wake(holder.path, holder if deleted else None)

    # --- state --------------------------------------------------------------------------------------------------

    def _update_session_id(self) -> None:
        client_id = self.client.client_id
        if client_id is not None:
            self.session_id = client_id[0]

    def _state_changed(self, state: str) -> None:
        self._continue_xids(state)
        with self.lock:
            if state == KazooState.CONNECTED:
                before = self.session_id
                self._update_session_id()
                self._update_timeout()
                if before != self.session_id:
                    self._lease, self.quota = Lease(), NodeQuota(self.unsettled)
                self._lease.connected(max(self._disconnected_at, handshake_sent_at(self.client)), self.now())
            else:
                self._disconnected_at = self.now()
                self.connection += 1
                self._leaving.clear()  # kazoo may have dropped the requests, and all waiters recheck anyway
            if state == KazooState.LOST:
                self.session_id = None
        self.kazoo.connection_changed()
        if state == KazooState.LOST:
            self.held_locks.session_lost()  # first, so that woken callers see the loss and can acquire again
        self._wake("")
        self._heartbeat.connection_changed()
        if state == KazooState.CONNECTED:
            if self.needs_reads:  # the client may have been restarted
                self._start_reads()
            self.held_locks.reconnected()

    def warn_of_outage(self) -> None:
        """Warn once per long outage that a plain KazooClient must be restarted if ZooKeeper was restored."""
        if isinstance(self.client, Client) or self._warned_connection == self.connection:
            return
        duration = self.now() - self._disconnected_at
        if self.client.state == KazooState.SUSPENDED and duration > self.session_timeout * PATIENCE:
            self._warned_connection = self.connection
            _log.warning(
                "a KazooClient has had no connection for %.0f s. If ZooKeeper was restored or rebuilt, it rejects "
                "this client until you call stop() and start(); clients from zkfence.connect() recover automatically",
                duration,
            )

    # --- background jobs --------------------------------------------------------------------------------------------

    def run_errand(self, job: Callable[[], None], *, first: bool = False) -> None:
        """Queue ``job`` to run in the background, at the front of the queue if ``first`` is true.

        Jobs run sequentially in one thread, which exits when the queue is empty.
        """
        if first:
            self._errands.appendleft(job)
        else:
            self._errands.append(job)
        self.go_on_errands()

    def go_on_errands(self) -> None:
        """Start the worker thread if jobs are queued and it is not running."""
        is_first = False
        try:
            with self.lock:
                if self._errands_running or not self._errands:
                    return
                is_first = self._errands_running = True
            self.client.handler.spawn(self._run_errands)  # outside the lock: eventlet runs a new greenlet immediately
        except BaseException:  # no thread available, or Ctrl-C; the next job or heartbeat retries
            if is_first:
                self._errands_running = False
            raise

    def _run_errands(self) -> None:
        while True:
            with self.lock:
                if not self._errands:
                    self._errands_running = False
                    return
                job = self._errands.popleft()
            try:
                job()
            except Exception:
                _log.exception("a background step of a lock failed")


# The cheapest quorum write is a check-only transaction. Even a rejection comes from the leader and renews the lease.
_BEAT: Final = (Multi((Check("/"),)),)
_READ: Final = (Exists("/"),)
_STALL_SHARE: Final = 1 / 5  # of the session timeout; shorter stalls do not explain a loss
_WAKEUPS_PER_TIMEOUT: Final = 6  # minimum number of wakeups per session timeout
_RETRIES_PER_TIMEOUT: Final = 30  # maximum number of heartbeats per session timeout when the server throttles them
_FAILOVER_SHARE: Final = 1 / 4  # of the session timeout; reserved for renewing the lease on another server
_FAILOVER_SERVERS: Final = 3  # servers that can be tried within that time
_MIN_SLEEP: Final = 0.001  # minimum seconds between checks of an imminent deadline


class Heartbeat:
    """A thread or greenlet that renews the lease while any lock is held or awaited.

    Otherwise it idles, and exits after one session timeout. If the session `needs_reads`, it sends reads while idle and
    exits only when the client is closed.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._wakeup = AutoResetEvent(session.client.handler)
        self._is_running = False
        self._is_resting = False
        self._is_watching = False  # true while new grants are waiting for their watches
        self._next_watch_at = 0.0
        self._not_before = 0.0  # delays the first heartbeat, because the caller is about to write anyway
        self._in_flight: tuple[int, float, Answers] | None = None  # connection number, send time, response
        self._expected_at = float("inf")  # latest expected wakeup, unless the process stalls
        self._stalls: tuple[tuple[float, float], ...] = ()  # end time and duration of each recent stall

    def start(self) -> None:
        """Start or resume the heartbeat. Cheap if it is already active."""
        if self._is_running and not self._is_resting:
            return
        session = self._session
        with session.changing:
            self._not_before = session.now() + session.session_timeout / _WAKEUPS_PER_TIMEOUT / 2
            self._expected_at = session.now()
            self._is_resting = False
            if self._is_running:
                self._wakeup.set()
                return
            self._is_running = True
        try:
            session.client.handler.spawn(self._run)
        except BaseException:
            self._is_running = False
            raise

    def watch_soon(self) -> None:
        """Schedule watches for newly held nodes. Cheap if they are already scheduled."""
        if not self._is_watching:
            self._is_watching = True
            self._wakeup.set()

    def connection_changed(self) -> None:
        """Wake the heartbeat to recheck the session. Does not block."""
        self._wakeup.set()

    def stalled(self) -> float:
        """Return the seconds of recent process stalls, including one not yet recorded, or 0 if they are negligible."""
        seconds = sum(length for _, length in self._recent_stalls(self._session.now()))
        return seconds if seconds >= self._session.session_timeout * _STALL_SHARE else 0.0

    def _recent_stalls(self, now: float) -> tuple[tuple[float, float], ...]:
        timeout = self._session.session_timeout
        expected_at = self._expected_at  # read before `_stalls`, which the heartbeat updates first
        recent = tuple(stall for stall in self._stalls if now - stall[0] < timeout)
        late = now - max(expected_at, recent[-1][0]) if recent else now - expected_at
        return (*recent, (now, late)) if late > timeout / _RETRIES_PER_TIMEOUT else recent

    def _run(self) -> None:
        try:
            self._loop()
        except BaseException:
            self._is_running = False  # the next call of `start` spawns a new thread
            raise

    def _loop(self) -> None:
        session = self._session
        used_at = session.now()
        while True:
            now = session.now()
            self._stalls = self._recent_stalls(now)
            self._expected_at = now
            if session.in_use:
                used_at = now
            elif self._may_exit(now - used_at):
                with session.changing:
                    if self._try_idle() and self._may_exit(now - used_at):
                        self._is_running, self._expected_at = False, float("inf")
                        return
            if now >= self._due_at():
                if not self._try_idle():
                    self._send(_BEAT, session.proved, now)
                elif session.needs_reads:
                    self._not_before = now + session.session_timeout * BEAT_SHARE
                    self._send(_READ, session.touched, now)
            self._fail_over()
            self._lose()
            session.warn_of_outage()
            try:
                session.go_on_errands()
                self._watch(now)
                session.held_locks.poll_if_watches_stall()
                session.held_locks.publish_grant_times()
            except Exception:  # e.g. no thread is available; the heartbeat must keep running
                _log.exception("could not check the state of held locks")
            delay = self._sleep_time(used_at)
            self._expected_at = now + delay
            self._wakeup.wait(delay)

    def _may_exit(self, unused: float) -> bool:
        session = self._session
        return session.closed or (unused > session.session_timeout and not session.needs_reads)

    def _due_at(self) -> float:
        return max(self._session.beat_due_at(), self._not_before)

    def _send(self, request: tuple[Multi | Exists], report: Callable[[float], None], now: float) -> None:
        """Send a heartbeat or a read, unless the last one is still in flight. Does not wait for the response."""
        session = self._session
        if self._in_flight is not None:
            connection, _, responses = self._in_flight
            if not responses.complete and connection == session.connection:
                return
            self._in_flight = None
        if not session.ready:
            return
        session_id = session.session_id

        def on_response(responses: Answers) -> None:
            (result,) = session.kazoo.results(request, responses)
            if session.session_id == session_id and is_from_leader(result):
                report(now)
            elif isinstance(result, Throttled):  # back off, because immediate retries would keep the server overloaded
                self._not_before = session.now() + session.session_timeout / _RETRIES_PER_TIMEOUT
            self._wakeup.set()

        connection = session.connection
        self._in_flight = (connection, now, session.kazoo.send(request, None, on_response))

    def _try_idle(self) -> bool:
        """Become idle unless the session is in use, and return whether the heartbeat is now idle."""
        self._is_resting = True  # set before the check, so that a concurrent `start` sees it and wakes the thread
        if self._session.in_use:
            self._is_resting = False
            return False
        return True

    def _fail_over(self) -> None:
        """Switch servers if the last heartbeat got no response, while another server can still renew the lease."""
        session = self._session
        if self._in_flight is None or not session.held_locks.any or not isinstance(session.client, Client):
            return
        connection, sent_at, responses = self._in_flight
        if connection != session.connection or responses.complete:
            return
        window = session.session_timeout * _FAILOVER_SHARE
        if 0 < session.until_warning() <= window and session.now() - sent_at >= window / _FAILOVER_SERVERS:
            session.client.leave_server()

    def _lose(self) -> None:
        """Notify holders if the lease is about to expire."""
        session = self._session
        if session.until_warning() <= 0:
            session.held_locks.lease_over(lambda: session.until_warning() <= 0)

    def _watch(self, now: float) -> None:
        """Set watches on the nodes of locks held for longer than a short delay. Most locks are released earlier."""
        if self._is_watching and now >= self._next_watch_at:
            self._next_watch_at = now + MOMENT
            self._is_watching = False  # clear first, so that a concurrent grant can set it again
            has_more = True
            try:
                has_more = self._session.held_locks.watch()
            finally:
                if has_more:
                    self._is_watching = True

    def _sleep_time(self, used_at: float) -> float:
        """Return the seconds until the next wakeup."""
        delay = self._time_to_next_check(used_at)
        return min(delay, MOMENT) if self._is_watching else delay

    def _time_to_next_check(self, used_at: float) -> float:
        session = self._session
        now, timeout = session.now(), session.session_timeout
        if self._is_resting and not session.needs_reads:
            return max(used_at + timeout - now, 0) + _MIN_SLEEP
        delay = timeout / _WAKEUPS_PER_TIMEOUT
        due_in = self._due_at() - now
        if due_in > 0:
            delay = min(delay, due_in)
        if session.held_locks.any:
            window = timeout * _FAILOVER_SHARE
            until_failover = session.until_warning() - window
            delay = min(
                delay, until_failover if until_failover > 0 else window / _FAILOVER_SERVERS, session.until_warning()
            )
        return max(delay, _MIN_SLEEP)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=Session._after_fork)
