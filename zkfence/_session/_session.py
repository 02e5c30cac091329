"""Session: one kazoo client, as zkfence needs it. The one object that knows about liveness."""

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
_OLDEST_SHARE: Final = 0.65  # of the session timeout: an older touch leaves too little for a grant
_PROOF_TIME: Final = 1.0  # seconds for a backoff and one write

E = TypeVar("E", bound=NotConnected)


class Waker(Protocol):
    """Something that waits for changes."""

    def changed(self, path: str, departure: Departure | None = None) -> None:
        """The watch on ``path`` has fired; with an empty path, the connection has changed. ``departure``: the
        cause, if it is known. Called on kazoo's threads: must not block."""


class Holders:
    """Who holds on a session, and has to be told when that is over. These are none; `HeldLocks` has some."""

    @property
    def any(self) -> bool:
        return False

    def has(self, path: str) -> bool:
        """The node is held."""
        return False

    def contenders(self) -> set[ContenderKey]:
        """Of all nodes that are held, or were lost and are not released yet."""
        return set()

    def node_changed(self, path: str, *, deleted: bool) -> None:
        """The watch on ``path`` has fired. This and the next two are called on kazoo's thread: must not block."""

    def session_over(self) -> None: ...

    def reconnected(self) -> None:
        """Their nodes are not watched any more."""

    def lease_over(self, is_over: Callable[[], bool]) -> None:
        """Tell all, if the lease ``is_over`` still once they are counted: nobody then was granted on a newer proof."""

    def watch(self) -> bool:
        """Watch the nodes of those who have held since the last call and are not told of them yet. Whether there are
        younger ones. Must not block."""
        return False

    def poll_if_watches_stall(self) -> None:
        """Check the held nodes in the background while watch events are not delivered. Must not block."""

    def write_down(self) -> None:
        """Let those who have held for a while tell others since when. Must not block."""


class Session:
    """Follows the state of a client, hands out its watch events, and runs what has to be done in the background.

    kazoo calls state listeners on its connection thread, which must never wait for a reply: there, this class only
    wakes others and starts threads.
    """

    _of_client: Final[WeakValueDictionary[int, Session]] = WeakValueDictionary()
    _registry = threading.Lock()

    def __init__(self, client: KazooClient) -> None:
        self.client = client
        self.kazoo = Kazoo(client, self._watch)
        self.unsettled: dict[int, ContenderKey] = {}  # whose nodes may be there, and are not held yet
        self.quota = NodeQuota(self.unsettled)
        self.leaving: deque[Attempt] = deque()  # to be left in the background
        self.changing = threading.Lock()  # for every holding: it is held for moments only
        self.holders = Holders()
        self.pid = os.getpid()
        self.lock = threading.Lock()  # for who waits and who holds: for moments, too
        self.epoch_versions: dict[str, int] = {}
        self.cache = Cache(self)
        self.readable_acls: tuple[object, ...] = ()  # with which this client has read its own contender
        self._acls: dict[str, InheritedAcl] = {}
        self._wakers: dict[str, set[Waker]] = defaultdict(set)
        self._leaving: set[str] = set()  # nodes that holders delete at this moment, and others wait for
        self._errands: deque[Callable[[], None]] = deque()
        self._errands_running = False
        self.session_id: int | None = None
        self.connection = 0
        self._advised = 0
        self._lease = Lease()
        self.answered_at = float("-inf")  # the last time that ZooKeeper has acknowledged a write
        self._told_timeout: float | None = None
        self._learn_timeout()
        self._heartbeat = Heartbeat(self)
        now = self.now()
        self._apart_at = now if self.closed else float("-inf")  # no connection was being made yet at this moment
        self._sees_responses = isinstance(client, Client) and client._observe(self.touched, lambda: self.holders.any)
        self.needs_reads = False
        self.earliest_timeout = float("-inf")  # no acquisition times out before this moment
        # An earlier handshake was not observed, but it cannot be older than the thread that made it.
        self._started_at = now if self.closed else thread_started_at(client)
        self._lease.connected(self._started_at, now)
        self._continue_xids = xid_listener(client)
        client.add_listener(self._state_changed)
        if client.state == KazooState.CONNECTED:
            self._learn_id()

    @classmethod
    def of(cls, client: KazooClient) -> Session:
        """The one session object of a client."""
        with cls._registry:
            session = cls._of_client.get(id(client))
            if session is None:
                session = cls._of_client[id(client)] = cls(client)
            return session

    @classmethod
    def all(cls) -> list[Session]:
        """The sessions of this process that locks were made with, and that somebody still refers to."""
        with cls._registry:
            return list(cls._of_client.values())

    @classmethod
    def _forked(cls) -> None:
        """In a forked child: whoever held these locks is not there."""
        cls._registry = threading.Lock()
        for session in list(cls._of_client.values()):
            session.changing, session.lock = threading.Lock(), threading.Lock()

    def inherited_acl(self, layout: Layout) -> InheritedAcl | None:
        """For nodes that are created without an explicit ACL; ``None`` if the client has a ``default_acl``."""
        if self.client.default_acl:
            return None
        known = self._acls.get(layout.namespace)
        return known or self._acls.setdefault(layout.namespace, InheritedAcl(self.client, layout))

    # --- what the protocol may know (SessionView), beside the attributes ------------------------------------------

    now = staticmethod(_lease.now)

    def remaining(self) -> float:
        return self.deadline - self.now()

    def is_unbroken(self, seal: Seal) -> bool:
        """A reconnect breaks a seal even if kazoo keeps or restores its watches."""
        return self.kazoo.is_watching(seal) and seal.connection == self.connection

    def reserve(self, attempt: Attempt, path_length: int) -> None:
        """Room for one more ephemeral node; raises `TooManyLocks`."""
        self.quota.reserve(attempt, attempt.lock_name, len((self.client.chroot or "").encode()) + path_length)

    # --- liveness -----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """The moment until which the session surely lives if nothing more is heard; ``-inf``: nothing is proved yet."""
        return self._lease.ends_at(self.session_timeout)

    @property
    def deadline_is_verified(self) -> bool:
        """Whether the session timeout is the one that the servers have granted."""
        return self._timeout_is_verified

    def tell_timeout(self, seconds: float) -> None:
        """The user says what the servers grant; of several words, the shortest counts."""
        with self.lock:
            self._told_timeout = min(seconds, self._told_timeout or seconds)
            self._learn_timeout()

    def _learn_timeout(self) -> None:
        self.session_timeout, self._timeout_is_verified = session_timeout_of(self.client, self._told_timeout)

    def proved(self, sent_at: float) -> None:
        """A quorum write of the present session that was sent at this moment was acknowledged, just now."""
        self.answered_at = self.now()
        self._lease.proved(sent_at, self.answered_at, self.session_timeout)

    def touched(self, sent_at: float) -> None:
        """The response to a request of the present session that was sent at this moment has just arrived."""
        self._lease.touched(sent_at, self.now(), self.session_timeout)

    def expect_locks(self) -> None:
        """The client has its first lock object. If its pings cannot be observed, light reads replace them from now on.

        Until the first of them can be proved, a client that connected long ago has no lease. That wait must not make a
        free lock time out.
        """
        if self._sees_responses:
            return
        self.needs_reads = True
        if not self.closed:
            provable_at = self.now() + warm_up(self.session_timeout)
            if provable_at - self._started_at > self.session_timeout * _OLDEST_SHARE:
                self.earliest_timeout = provable_at + _PROOF_TIME
            self._start_reads()

    def _start_reads(self) -> None:
        with suppress(RuntimeError):  # no thread is available: the next grant retries, and raises
            self._heartbeat.start()

    def stalled(self) -> float:
        """For how many seconds this process recently kept the heartbeat from running; 0 if too few to matter."""
        return self._heartbeat.stalled()

    def keep_alive(self) -> None:
        """Somebody is about to hold or to wait: prove from now on that the session lives."""
        self._heartbeat.start()

    def watch_soon(self) -> None:
        """Somebody holds whose node is not watched yet."""
        self._heartbeat.watch_soon()

    def until_warning(self) -> float:
        """Seconds until those who hold have to be told that the lease runs out."""
        return self._lease.warns_at(self.session_timeout) - self.now()

    def beat_due_at(self) -> float:
        """When something has to be proved again, while somebody holds or waits."""
        return self._lease.beat_due_at(self.session_timeout)

    @property
    def closed(self) -> bool:
        """Nothing can be answered any more, until somebody starts the client."""
        return is_closed(self.client)

    @property
    def ready(self) -> bool:
        """Connected to a server that can write."""
        return is_ready(self.client)

    @property
    def in_use(self) -> bool:
        """Somebody holds or waits."""
        return self.holders.any or bool(self._wakers.get(""))

    def explain(self, error: E) -> E:
        """Replace the message of an error about a missing response if the server does respond, but only to reads."""
        if self.client.client_state == "CONNECTED_RO":
            message = (
                "the client is connected to a read-only ZooKeeper server, which has lost its quorum and cannot grant "
                "locks. Restore the quorum, or use a client without read_only=True"
            )
            error.args = (message,)
        return error

    def check_usable(self, lock_name: str) -> None:
        """Raise `ForkedError` in a forked child, `NotConnected` where the client is closed."""
        if os.getpid() != self.pid:
            raise ForkedError(lock_name)
        if self.closed:
            raise NotConnected(
                "the ZooKeeper client is not started, or is closed: call start() first, or use zkfence.connect()"
            )

    # --- watches ------------------------------------------------------------------------------------------------

    @never_blocks
    def _watch(self, event: WatchedEvent, under: Seal | None = None) -> None:
        """kazoo tells of a node that was watched; without a path, that the watches went with the connection."""
        path = event.path
        if not path:
            self._wake("")
            return
        deleted = event.type == EventType.DELETED
        if not deleted or path not in self._leaving:  # otherwise `left` follows
            self._wake(path, Deleted(path, under) if deleted and under else None)
        self.holders.node_changed(path, deleted=deleted)

    def _wake(self, path: str, departure: Departure | None = None) -> None:
        with self.lock:
            wakers = list(self._wakers.get(path, ()))
        for waker in wakers:
            try:
                waker.changed(path, departure)
            except Exception:  # no thread to be had: the others, and those who hold, have to be told all the same
                _log.exception("could not notify a lock waiter of a change")

    def subscribe(self, path: str, waker: Waker) -> None:
        """Tell ``waker`` when the watch on ``path`` fires; for an empty path, when the connection changes."""
        with self.lock:
            self._wakers[path].add(waker)
        if not path:
            self.keep_alive()

    def unsubscribe(self, paths: Iterable[str], waker: Waker) -> None:
        with self.lock:
            for path in paths:
                wakers = self._wakers[path]
                wakers.discard(waker)
                if not wakers:
                    del self._wakers[path]

    def is_awaited(self, path: str) -> bool:
        return path in self._wakers

    def leaves(self, holder: PastHolder) -> None:
        """A holder is about to delete its node; `left` must follow."""
        self._leaving.add(holder.path)

    @never_blocks
    def left(self, holder: PastHolder, deleted: bool) -> None:
        """It has ``deleted`` its node, or may not have: tell those who wait for that."""
        self._leaving.discard(holder.path)
        self._wake(holder.path, holder if deleted else None)

    # --- state --------------------------------------------------------------------------------------------------

    def _learn_id(self) -> None:
        client_id = self.client.client_id
        if client_id is not None:
            self.session_id = client_id[0]

    def _state_changed(self, state: str) -> None:
        self._continue_xids(state)
        with self.lock:
            if state == KazooState.CONNECTED:
                before = self.session_id
                self._learn_id()
                self._learn_timeout()
                if before != self.session_id:
                    self._lease, self.quota = Lease(), NodeQuota(self.unsettled)
                self._lease.connected(max(self._apart_at, handshake_sent_at(self.client)), self.now())
            else:
                self._apart_at = self.now()
                self.connection += 1
                self._leaving.clear()  # kazoo may have lost the request, and everybody looks again anyway
            if state == KazooState.LOST:
                self.session_id = None
        self.kazoo.connection_changed()
        if state == KazooState.LOST:
            self.holders.session_over()  # first: whoever is woken below does not hold any more, and may acquire again
        self._wake("")
        self._heartbeat.connection_changed()
        if state == KazooState.CONNECTED:
            if self.needs_reads:  # the client may have been restarted
                self._start_reads()
            self.holders.reconnected()

    def advise(self) -> None:
        """Say once in an outage what a KazooClient needs where ZooKeeper was restored; ours gives the session up."""
        if isinstance(self.client, Client) or self._advised == self.connection:
            return
        lasting = self.now() - self._apart_at
        if self.client.state == KazooState.SUSPENDED and lasting > self.session_timeout * PATIENCE:
            self._advised = self.connection
            _log.warning(
                "a KazooClient has had no connection for %.0f s. If ZooKeeper was restored or rebuilt, it rejects "
                "this client until you call stop() and start(); clients from zkfence.connect() recover automatically",
                lasting,
            )

    # --- errands ------------------------------------------------------------------------------------------------

    def run_errand(self, errand: Callable[[], None], *, first: bool = False) -> None:
        """Run ``errand`` soon, in the background, one after another; with ``first``, before those that wait already.

        The thread ends when there is nothing to do.
        """
        if first:
            self._errands.appendleft(errand)
        else:
            self._errands.append(errand)
        self.go_on_errands()

    def go_on_errands(self) -> None:
        """Have those run that wait, if nobody does."""
        is_first = False
        try:
            with self.lock:
                if self._errands_running or not self._errands:
                    return
                is_first = self._errands_running = True
            self.client.handler.spawn(self._run_errands)  # without the lock: eventlet's new greenlet runs at once
        except BaseException:  # no thread to be had, or Ctrl-C: the next errand tries again, or the heartbeat
            if is_first:
                self._errands_running = False
            raise

    def _run_errands(self) -> None:
        while True:
            with self.lock:
                if not self._errands:
                    self._errands_running = False
                    return
                errand = self._errands.popleft()
            try:
                errand()
            except Exception:
                _log.exception("a background step of a lock failed")


# The lightest quorum write: a transaction that only looks. Any answer will do, a refusal too: it came from the leader.
_BEAT: Final = (Multi((Check("/"),)),)
_READ: Final = (Exists("/"),)
_STALL_SHARE: Final = 1 / 5  # of the session timeout: shorter stalls do not explain a loss
_CHECKS: Final = 6  # per session timeout, at least
_TRIES: Final = 30  # per session timeout, at most, where the server is too busy for a beat
_LAST_CHANCE: Final = 1 / 4  # of the session timeout: what is left for proving it at another server
_SERVERS: Final = 3  # that can be asked in that time
_SHORTEST: Final = 0.001  # seconds between two looks at a deadline that is about to pass


class Heartbeat:
    """A thread (of the client's handler) that beats while somebody holds or waits.

    It rests when nobody does, and ends when nobody has for a session timeout. If the session `needs_reads`, it sends
    those while it rests, and ends only with the client.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._wakeup = AutoResetEvent(session.client.handler)
        self._is_running = False
        self._is_resting = False
        self._is_watching = False  # it looks often for those who have just been granted a lock
        self._glances_at = 0.0
        self._beats_from = 0.0  # whoever wakes it is about to write something
        self._under_way: tuple[int, float, Answers] | None = None  # over which connection, and since when
        self._runs_by = float("inf")  # unless the process stalls
        self._stalls: tuple[tuple[float, float], ...] = ()  # the recent ones: when each ended, and its length

    def start(self) -> None:
        """Somebody is about to hold or to wait. Cheap where it runs."""
        if self._is_running and not self._is_resting:
            return
        session = self._session
        with session.changing:
            self._beats_from = session.now() + session.session_timeout / _CHECKS / 2
            self._runs_by = session.now()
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
        """Cheap where it looks often already."""
        if not self._is_watching:
            self._is_watching = True
            self._wakeup.set()

    def connection_changed(self) -> None:
        """Look again, now. Must not block."""
        self._wakeup.set()

    def stalled(self) -> float:
        """See `Session.stalled`. After a stall, the caller may run before the heartbeat does."""
        seconds = sum(length for _, length in self._recent_stalls(self._session.now()))
        return seconds if seconds >= self._session.session_timeout * _STALL_SHARE else 0.0

    def _recent_stalls(self, now: float) -> tuple[tuple[float, float], ...]:
        timeout = self._session.session_timeout
        runs_by = self._runs_by  # before the stalls, which the heartbeat updates first
        recent = tuple(stall for stall in self._stalls if now - stall[0] < timeout)
        late = now - max(runs_by, recent[-1][0]) if recent else now - runs_by
        return (*recent, (now, late)) if late > timeout / _TRIES else recent

    def _run(self) -> None:
        try:
            self._live()
        except BaseException:
            self._is_running = False  # whoever comes next starts it anew
            raise

    def _live(self) -> None:
        session = self._session
        used_at = session.now()
        while True:
            now = session.now()
            self._stalls = self._recent_stalls(now)
            self._runs_by = now
            if session.in_use:
                used_at = now
            elif self._may_end(now - used_at):
                with session.changing:
                    if self._rest() and self._may_end(now - used_at):
                        self._is_running, self._runs_by = False, float("inf")
                        return
            if now >= self._due_at():
                if not self._rest():
                    self._send(_BEAT, session.proved, now)
                elif session.needs_reads:
                    self._beats_from = now + session.session_timeout * BEAT_SHARE
                    self._send(_READ, session.touched, now)
            self._hurry()
            self._lose()
            session.advise()
            try:
                session.go_on_errands()
                self._watch(now)
                session.holders.poll_if_watches_stall()
                session.holders.write_down()
            except Exception:  # no thread to be had: the heart has to beat on
                _log.exception("could not check the state of held locks")
            pause = self._pause(used_at)
            self._runs_by = now + pause
            self._wakeup.wait(pause)

    def _may_end(self, unused: float) -> bool:
        session = self._session
        return session.closed or (unused > session.session_timeout and not session.needs_reads)

    def _due_at(self) -> float:
        return max(self._session.beat_due_at(), self._beats_from)

    def _send(self, request: tuple[Multi | Exists], report: Callable[[float], None], now: float) -> None:
        """Send a beat or a read, unless the last one is still in flight. Does not wait for the response."""
        session = self._session
        if self._under_way is not None:
            connection, _, answers = self._under_way
            if not answers.complete and connection == session.connection:
                return
            self._under_way = None
        if not session.ready:
            return
        session_id = session.session_id

        def answered(answers: Answers) -> None:
            (result,) = session.kazoo.results(request, answers)
            if session.session_id == session_id and is_from_leader(result):
                report(now)
            elif isinstance(result, Throttled):  # all sessions that ask again at once would keep the server busy
                self._beats_from = session.now() + session.session_timeout / _TRIES
            self._wakeup.set()

        connection = session.connection
        self._under_way = (connection, now, session.kazoo.send(request, None, answered))

    def _rest(self) -> bool:
        """Rest, unless somebody holds or waits; tells whether it does."""
        self._is_resting = True  # first, so that whoever begins after the look below sees it, and wakes us
        if self._session.in_use:
            self._is_resting = False
            return False
        return True

    def _hurry(self) -> None:
        """Leave a server that has not answered the last beat, while another one can still prove the session in time."""
        session = self._session
        if self._under_way is None or not session.holders.any or not isinstance(session.client, Client):
            return
        connection, sent_at, answers = self._under_way
        if connection != session.connection or answers.complete:
            return
        chance = session.session_timeout * _LAST_CHANCE
        if 0 < session.until_warning() <= chance and session.now() - sent_at >= chance / _SERVERS:
            session.client.leave_server()

    def _lose(self) -> None:
        """Tell those who hold when the lease is about to run out."""
        session = self._session
        if session.until_warning() <= 0:
            session.holders.lease_over(lambda: session.until_warning() <= 0)

    def _watch(self, now: float) -> None:
        """Have the nodes watched of those who hold a lock for longer than a glance: most do not."""
        if self._is_watching and now >= self._glances_at:
            self._glances_at = now + MOMENT
            self._is_watching = False  # first: whoever is granted a lock behind the look below says so again
            are_younger = True
            try:
                are_younger = self._session.holders.watch()
            finally:
                if are_younger:
                    self._is_watching = True

    def _pause(self, used_at: float) -> float:
        """How long there is nothing to do, in seconds."""
        pause = self._pause_between_beats(used_at)
        return min(pause, MOMENT) if self._is_watching else pause

    def _pause_between_beats(self, used_at: float) -> float:
        session = self._session
        now, timeout = session.now(), session.session_timeout
        if self._is_resting and not session.needs_reads:
            return max(used_at + timeout - now, 0) + _SHORTEST
        pause = timeout / _CHECKS
        due_in = self._due_at() - now
        if due_in > 0:
            pause = min(pause, due_in)
        if session.holders.any:
            chance = timeout * _LAST_CHANCE
            until_hurry = session.until_warning() - chance
            pause = min(pause, until_hurry if until_hurry > 0 else chance / _SERVERS, session.until_warning())
        return max(pause, _SHORTEST)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=Session._forked)
