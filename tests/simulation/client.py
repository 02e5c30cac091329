"""A simulated client process with its ZooKeeper session and its connection to a lagging server."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from zkfence._core import _operations as core
from zkfence._core._attempt import Attempt
from zkfence._core._cache import Cache

from .task import Batch, Steps, Task
from .zookeeper import LOCAL, Connection, Deletion, Request

if TYPE_CHECKING:
    from .world import World


class Client:
    """The session object passed to the protocol core. Routes all requests, responses and watch events."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.name = f"c{number}"
        self.session_id: int | None = None
        self.is_legacy = number < world.profile.legacy
        self.connection = 0
        self.session_timeout = 10.0
        self.cache = Cache(self)
        self._seals_by_path: dict[str, list[core.Seal]] = {}  # keyed by watched path
        self._unbroken: set[core.Seal] = set()
        self.link: Connection | None = None
        self.tasks: list[Task] = []
        self.parked: list[tuple[Task, core.Replies | None]] = []  # tasks waiting for a connection
        self.held: dict[str, tuple[Attempt, Task]] = {}
        self.listings: dict[str, tuple[Batch, int]] = {}  # latest shareable listing per path
        self._leaving: set[str] = set()  # nodes being deleted by their holders
        self.latency, self.lag = world.profile.links[number]
        self.throttled_until = 0.0
        self._last_zxid = 0  # highest zxid seen in a response
        # Requests that stay unresolved until the client learns whether its session has expired.
        self._pending: list[Request] = []

    def remaining(self) -> float:
        """Return the remaining lease time, or occasionally 0 to force a write that confirms the grant."""
        return 0.0 if self.world.rng.happens(self.world.profile.confirm_rate) else self.session_timeout

    def is_awaited(self, path: str) -> bool:
        return any(task.awaits(path) for task in self.tasks)

    def is_unbroken(self, seal: core.Seal) -> bool:
        return seal in self._unbroken

    # --- requests ---------------------------------------------------------------------------------------------------

    def send(self, task: Task, operations: tuple[core.Operation, ...], leaving: core.PastHolder | None = None) -> None:
        world, link = self.world, self.link
        if link is None:  # disconnected: report ConnectionLost after reconnecting
            lost = core.Replies(world.timeline.now, (core.ConnectionLost(),) * len(operations))
            self.parked.append((task, lost))
            return
        batch = task.batch = Batch(task, len(operations), world.timeline.now, leaving)
        if leaving is not None:
            self._leaving.add(leaving.path)
        for index, operation in enumerate(operations):
            if type(operation) is core.Children and operation.shared:
                in_flight, place = self.listings.get(operation.path, (batch, index))
                if place in in_flight.shared:
                    in_flight.shared[place].append((batch, index))
                    continue
                batch.shared[index] = []
                self.listings[operation.path] = batch, index
            link.requests.append((operation, batch, index))
        if not link.is_serving:
            link.is_serving = True
            world.timeline.after(self._delay(), self._serve, link)

    def _delay(self) -> float:
        return self.world.rng.up_to(self.latency)

    def _serve(self, link: Connection) -> None:
        """Execute the queued requests in order on the server. Other clients' requests may interleave."""
        world, leader = self.world, self.world.leader
        while link.requests and link is self.link:
            operation, batch, _ = link.requests[0]
            if type(operation) not in LOCAL and link.session_id not in leader.live:
                world.timeline.after(0, self.cut, link)  # expired session: the server closes the connection
                return
            before = leader.zxid
            if world.timeline.now < self.throttled_until and world.rng.happens(0.5):
                link.refuse(core.Throttled())
            else:
                result = link.execute()
                if leader.zxid != before:
                    world.committed(batch.owner, operation, result)
            self._schedule_delivery(link)
            if link.requests and world.rng.happens(world.profile.interleave_rate):
                world.timeline.after(self._delay(), self._serve, link)
                return
        link.is_serving = False

    # --- responses and events ---------------------------------------------------------------------------------------

    def follow(self) -> None:
        """Schedule the server to catch up with the leader's latest commit."""
        link = self.link
        if link is None or link.is_advancing or link.view == self.world.leader.zxid:
            return
        link.is_advancing = True
        if not self.lag:
            self._advance(link)
        else:
            self.world.timeline.after(self.world.rng.up_to(self.lag), self._advance, link)

    def _advance(self, link: Connection) -> None:
        if link is not self.link:
            return
        link.is_advancing = False
        last = self.world.leader.zxid
        if link.view < last:
            link.advance(last if self.world.rng.happens(0.7) else self.world.rng.randint(link.view + 1, last))
            self._schedule_delivery(link)
            self.follow()
        if link.session_id not in self.world.leader.live and link.view == last:
            self.world.timeline.after(self._delay(), self.cut, link)

    def _schedule_delivery(self, link: Connection) -> None:
        if link.out and not link.is_delivering:
            link.is_delivering = True
            self.world.timeline.after(self._delay(), self._deliver, link)

    def _deliver(self, link: Connection) -> None:
        world = self.world
        while link.out and link is self.link:
            first = link.out.popleft()
            if isinstance(first, str):
                self._fired(first)
            else:
                request, result, view = first
                if view > self._last_zxid:  # servers behind this zxid reject the client on reconnect
                    self._last_zxid = view
                operation = request[0]
                if isinstance(operation, core.Get) and operation.seal and not isinstance(result, Exception):
                    self._unbroken.add(operation.seal)
                if isinstance(operation, core.Get) and operation.deletion_seal and not isinstance(result, Exception):
                    self._seals_by_path.setdefault(operation.path, []).append(operation.deletion_seal)
                request[1].set_result(request[2], result)
            if link.out and world.rng.happens(world.profile.interleave_rate):
                world.timeline.after(self._delay(), self._deliver, link)
                return
        link.is_delivering = False

    def _fired(self, path: str) -> None:
        self._unbroken = {seal for seal in self._unbroken if seal.path != path}
        held = self.held.get(path)
        if held is not None and isinstance(path, Deletion):
            self._handle_loss(*held)
        elif held is not None:
            self._verify([held])
        seals = self._seals_by_path.pop(path, None)
        if path not in self._leaving:  # For a node that its holder is deleting, `left` notifies the waiters instead.
            self._notify_tasks(path, core.Deleted(path, seals[-1]) if seals and isinstance(path, Deletion) else None)

    def left(self, holder: core.PastHolder, *, deleted: bool) -> None:
        self._leaving.discard(holder.path)
        self._notify_tasks(holder.path, holder if deleted else None)

    def _notify_tasks(self, path: str, departure: core.Departure | None = None) -> None:
        for task in self.tasks:
            task.notify(path, departure)

    # --- held locks -------------------------------------------------------------------------------------------------

    def hold(self, task: Task, attempts: Sequence[Attempt]) -> None:
        """Register the held nodes, so that the holder is notified if one is deleted."""
        held = [(attempt, task) for attempt in attempts]
        self.held.update((attempt.path, (attempt, task)) for attempt in attempts)
        if task.has_events:  # a watch fired before the grant was returned
            self._verify(held)
        elif any(attempt.connection != self.connection for attempt in attempts):
            self.world.timeline.after(self._delay(), self._watch, held)

    def holds(self, task: Task, attempt: Attempt) -> bool:
        """Return whether the client believes that the task still holds this attempt's node."""
        return self.held.get(attempt.path) == (attempt, task)

    def drop(self, task: Task, attempts: Sequence[Attempt]) -> None:
        for attempt in attempts:
            if self.holds(task, attempt):
                del self.held[attempt.path]

    def _watch(self, held: Sequence[tuple[Attempt, Task]]) -> None:
        """Set watches on the nodes that are still held. This is deferred because most locks are released sooner."""
        held = [(attempt, task) for attempt, task in held if self.holds(task, attempt)]
        if held:
            self._verify(held)

    def _handle_loss(self, attempt: Attempt, task: Task) -> None:
        """Handle the deletion of a holder's node. A new node at the same path belongs to another contender."""
        self.drop(task, [attempt])
        attempt.clear_node()
        self.world.wake_holder(task)

    def _verify(self, held: Sequence[tuple[Attempt, Task]]) -> None:
        """Check that the held nodes still exist and renew their watches, which do not survive a reconnect."""
        verifier = Task(self, f"{self.name}'s verifier")
        verifier.steps = self._verifying([(attempt, attempt.path, task) for attempt, task in held])
        verifier.wake()

    def _verifying(self, held: Sequence[tuple[Attempt, str, Task]]) -> Steps:
        try:
            nodes = yield from core.read(*(core.Get(path, watch=True) for _, path, _ in held))
        except core.SessionLost:
            return  # `connect` notifies the holders of the expiry
        for (attempt, path, task), node in zip(held, nodes, strict=True):
            is_gone = isinstance(node, core.NoNode) or core.unwrap(node).stat.czxid != attempt.czxid
            if is_gone and attempt.path == path:
                self._handle_loss(attempt, task)

    # --- connection -------------------------------------------------------------------------------------------------

    def connect(self) -> None:
        """Connect to a server that has at least the last zxid seen, replacing the session if it has expired."""
        world, leader = self.world, self.world.leader
        if self.link is not None:
            return
        if self.session_id is not None and self.session_id not in leader.live:
            self.session_id = None
            held, self.held = self.held, {}
            for _, holder in held.values():
                world.wake_holder(holder)
            self._fail_pending(core.SessionLost())
            for task in self.tasks:
                task.notify("")
            world.timeline.after(self._delay(), self.connect)
            return
        if self.session_id is None:
            self.session_id = world.new_session()
        newest = world.rng.happens(0.5)
        view = leader.zxid if newest else world.rng.randint(self._last_zxid, leader.zxid)
        self.link = Connection(leader, self.session_id, view)
        if world.trace is not None:
            world.log(f"{self.name} is connected, session {self.session_id}, {leader.zxid - view} behind")
        self.follow()
        for task in self.tasks:
            task.notify("")
        self._fail_pending(core.ConnectionLost())
        parked, self.parked = self.parked, []
        for task, response in parked:
            task.wake(response)
        if self.held:
            self._verify(list(self.held.values()))

    def cut(self, link: Connection | None = None, downtime: float = 1.0) -> None:
        """Drop the connection. Each in-flight request is applied now, late or never, and all responses are lost."""
        world, leader = self.world, self.world.leader
        if self.link is None or link not in (None, self.link):
            return
        link = self.link
        if world.trace is not None:
            world.log(f"{self.name} is cut off")
        is_live = link.session_id in leader.live
        while is_live and link.requests and world.rng.happens(0.5):
            before, (operation, batch, _) = leader.zxid, link.requests[0]
            result = link.execute()
            if leader.zxid != before:
                world.committed(batch.owner, operation, result)
        lost = [entry[0] for entry in link.out if not isinstance(entry, str)]
        lost += link.requests
        if is_live and link.requests and world.rng.happens(0.5):
            writes = [each[0] for each in link.requests if type(each[0]) in (core.Create, core.Delete, core.Multi)]
            leader.late[link.session_id] = deque(writes[:2])
            world.timeline.after(world.rng.up_to(downtime * 2), world.write_late, link.session_id)
        self.link = None
        self.listings.clear()
        self._unbroken.clear()
        self._seals_by_path.clear()
        self.connection += 1
        for attempt, _ in self.held.values():
            attempt.connection = None
        for task in self.tasks:
            task.notify("")
        self._pending += lost
        if world.rng.happens(0.5):
            self._fail_pending(core.ConnectionLost())
        world.timeline.after(world.rng.up_to(downtime), self.connect)

    def _fail_pending(self, failure: core.Failure) -> None:
        pending, self._pending = self._pending, []
        for _, batch, index in pending:
            batch.set_result(index, failure)
