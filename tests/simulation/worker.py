"""A simulated worker that acquires a lock, updates a resource through the receiver and releases the lock."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from zkfence._core import _operations as core
from zkfence._core._acquire import Acquirer, Acquisition
from zkfence._core._attempt import Attempt
from zkfence._core._downgrade import downgrade
from zkfence._core._kinds import EXCLUSIVE, READ, Kind
from zkfence._core._layout import Layout, dump, slot_name
from zkfence._core._namespace import find_namespace
from zkfence._core._queue import Granted
from zkfence._core._release import leave, leave_all
from zkfence._core._semaphore import SlotAcquisition
from zkfence._core._shared_epoch import share_epoch
from zkfence._errors import EpochExhausted, LockLost
from zkfence_receivers._request import Reply, Request
from zkfence_receivers.words import Action, MarkCorrupt, Mode, Refused, Stamp, Stamps

from .checker import Holding
from .task import INTERRUPTED, Steps, StoreRequest, Task, WaitIdle

if TYPE_CHECKING:
    from .world import World

LAYOUT: Final = Layout("/z")
MAX_ATTEMPTS: Final = 3  # maximum attempts per store request


class LostGrant(Exception):
    """The worker detected that it lost the lock."""


class Worker:
    def __init__(self, world: World, task: Task, kind: Kind, lock_name: str) -> None:
        self._world = world
        self._task = task
        self._client = task.client
        self._kind = kind
        self._lock_name = lock_name
        self.procedure: Acquirer | None = None
        task.steps = self.work()

    def work(self) -> Steps:
        world, client = self._world, self._client
        for _ in range(world.profile.rounds):
            if world.profile.shares and not client.is_legacy:
                yield from self._share()
            self.procedure = procedure = self._begin()
            granted: Granted | None = yield from self._until_interrupted(procedure.run())
            attempts = procedure.attempts
            if granted is not None and not world.checker.awaits_repair(granted):
                if world.trace is not None:
                    world.log(f"{self._task.name} IS GRANTED {granted.token.dotted}, {granted.attempt.path}")
                holding = world.checker.granted(self._task.name, client.session_id, granted, attempts)
                client.hold(self._task, attempts)
                world.trigger("grant", self._task)
                yield from self._hold(granted, attempts)
                if world.rng.happens(world.profile.downgrades):
                    holding = yield from self._downgrade(holding)
                world.checker.released(holding)
                client.drop(self._task, attempts)
            yield from self._leave(attempts)
        self.procedure = None

    # --- locking ----------------------------------------------------------------------------------------------------

    def _share(self) -> Steps:
        """Obtain a shared epoch, as if the client had lost the race for an epoch while creating another lock."""
        with suppress(core.SessionLost):
            namespace = yield from find_namespace(LAYOUT, self._client, self._world.fresh_id)
            if namespace.shared is None:
                yield from share_epoch(LAYOUT, LAYOUT.lock("other"), namespace)

    def _begin(self) -> Acquirer:
        world, client, kind = self._world, self._client, self._kind
        guid = world.fresh_id()
        if world.profile.names:
            self._lock_name = world.rng.choice(world.profile.names)
        wait = world.rng.happens(world.profile.waits)
        data = dump(guid=guid) if client.is_legacy else dump(guid=guid, handoff=1)
        queue = self._acquisition(Attempt(LAYOUT, self._lock_name, guid, data, kind), wait=wait)
        if not kind.permits:
            return queue

        def enter(slot: int) -> Acquisition:
            attempt = Attempt(LAYOUT, slot_name(self._lock_name, slot), guid, data, EXCLUSIVE)
            return self._acquisition(attempt, wait=False)

        slots = world.rng.sample(range(kind.permits), kind.permits)
        return SlotAcquisition(queue, client, slots, enter, wait=wait)

    def _acquisition(self, attempt: Attempt, *, wait: bool) -> Acquisition:
        world = self._world
        attempt.may_write = lambda: not self._client.is_legacy
        if world.profile.temporary and not self._client.is_legacy:
            attempt.temporary = world.rng.happens(world.profile.temporary)
        return Acquisition(attempt, self._client, fresh_id=world.fresh_id, wait=wait, ceiling=world.profile.ceiling)

    def _until_interrupted(self, steps: Steps) -> Steps:
        """Run the generator and return its result, or ``None`` if it is cancelled, as by a timeout or Ctrl-C."""
        self._task.is_acquiring = True
        response: object = None
        while response is not INTERRUPTED:
            try:
                effect = steps.send(response)
            except StopIteration as stop:
                self._task.is_acquiring = False
                return stop.value
            except EpochExhausted:
                self._world.checker.exhausted(self._task.name)
                break
            except core.SessionLost, LockLost:
                self._task.is_acquiring = False
                raise
            response = yield effect
        self._task.is_acquiring = False
        steps.close()
        return None

    def _leave(self, attempts: Sequence[Attempt]) -> Steps:
        attempts = [each for each in attempts if not each.is_cleaned_up]
        if self._world.rng.happens(0.3):
            with suppress(core.SessionLost):
                yield from leave_all(attempts, self._client)
            return
        for attempt in attempts:
            try:
                yield from leave(attempt, self._client)
            except core.SessionLost:
                attempt.session_lost()

    def _downgrade(self, holding: Holding) -> Steps:
        """Downgrade to a read lock and hold it. Return the new `Holding`, or the old one if the downgrade fails."""
        world, client, granted, attempts = self._world, self._client, holding.granted, holding.attempts
        if granted.attempt.kind is not EXCLUSIVE or len(attempts) > 1 or not granted.attempt.path:
            return holding
        client.drop(self._task, attempts)
        with suppress(core.SessionLost, LockLost):
            yield from self._until_interrupted(downgrade(granted.attempt, client))
            if granted.attempt.kind is READ:
                world.checker.released(holding)
                holding = world.checker.granted(self._task.name, client.session_id, granted, attempts, before=holding)
                client.hold(self._task, attempts)
                yield from self._hold(granted, attempts)
        return holding

    # --- store access -----------------------------------------------------------------------------------------------

    def _hold(self, granted: Granted, attempts: Sequence[Attempt]) -> Steps:
        world, client = self._world, self._client
        if world.profile.uses_store:
            try:
                yield from self._use(granted)
            except LostGrant, Refused, MarkCorrupt:
                return
        if world.rng.happens(world.profile.long_hold_rate) and all(client.holds(self._task, each) for each in attempts):
            yield WaitIdle()
        else:
            yield core.Backoff(0)

    def _use(self, granted: Granted) -> Steps:
        """Claim the resource, then append entries to its list by read-modify-write or by a native append."""
        world, attempt = self._world, granted.attempt
        resource = attempt.lock_name
        mode = attempt.kind.mode
        lock = f"{granted.namespace_id}/{attempt.lock_name}"
        first = Stamp(granted.token, lock, attempt.guid, mode, 1 if mode is Mode.WRITE else None)
        stamps = Stamps(first, (lambda: None) if world.profile.ignores_loss else (lambda: self._check(attempt)))
        is_certain = False
        for number in range(world.rng.randint(1, 3)):
            if not is_certain and (yield from self._send(Request(resource, Action.CLAIM, stamps.take()))) is None:
                return
            found = yield from self._send(Request(resource, Action.READ, stamps.reading(), claimed=True))
            if found is None:
                return
            world.checker.read(resource, found.data)
            is_certain = True
            if mode is Mode.READ:
                continue
            entry = b"%d.%d" % (world.checker.rank(granted.token, attempt.guid), number)
            world.checker.sending(entry)
            action, payload = Action.CHANGE, entry
            if world.rng.happens(0.7):
                action, payload = Action.WRITE, b" ".join([*(found.data or b"").split(), entry])
            if (yield from self._send(Request(resource, action, stamps.take(), payload, claimed=True))) is not None:
                world.checker.acknowledged(resource, entry, world.store.data(resource))
            else:
                is_certain = False  # the write may still be in flight, so fence it with a claim before reading

    def _check(self, attempt: Attempt) -> None:
        if not self._client.holds(self._task, attempt):
            raise LostGrant

    def _send(self, request: Request) -> Steps:
        """Send a request with retries. Return the reply, or ``None`` if every attempt timed out or failed."""
        for _ in range(self._world.rng.randint(1, MAX_ATTEMPTS)):
            reply = yield StoreRequest(request)
            if isinstance(reply, Refused | MarkCorrupt):
                self._world.checker.refused(self._task.name, request, reply)
                raise reply
            if isinstance(reply, Reply):
                return reply
        return None
