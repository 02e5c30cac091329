"""Fault injection for the simulator."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from zkfence._core import _operations as core
from zkfence._core._floor import find_floor
from zkfence._core._layout import (
    EPOCHS,
    PLACEHOLDER,
    contender_name,
    counter_path,
    dump,
    load_identity,
    parse_node_name,
    sequence_of,
)
from zkfence._core._repair import list_lock_nodes, raise_cutoff
from zkfence._core._tidy import remove_idle
from zkfence._errors import EpochExhausted, NamespaceDamaged, RepairRefused

from .checker import Loss
from .task import Steps, Task
from .worker import LAYOUT

if TYPE_CHECKING:
    from .world import World


class Faults:
    """Injects faults by name. Each fault is a method that takes the affected worker's task."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng
        self.count = 0

    def inject(self, kind: str, task: Task) -> None:
        self.count += 1
        fault: Callable[[Task], None] = getattr(self, kind)
        if self._world.trace is not None:
            self._world.log(f"FAULT {kind} {task.name}")
        fault(task)

    def cut(self, task: Task) -> None:
        task.client.cut(downtime=self._rng.span((1.0, 10.0, 100.0)))

    def expire(self, task: Task) -> None:
        """Expire the session on the server without notifying the client. Its nodes are deleted after a delay."""
        world, session_id = self._world, task.client.session_id
        if session_id in world.leader.live:
            assert session_id is not None
            world.leader.live.discard(session_id)
            world.timeline.after(self._rng.up_to(1.0) * self._rng.span((0.0, 10.0, 100.0)), world.close, session_id)

    def partition(self, task: Task) -> None:
        """Disconnect the client and expire its session."""
        task.client.cut(downtime=self._rng.span((1.0, 10.0, 100.0)))
        self.expire(task)

    def interrupt(self, task: Task) -> None:
        """Cancel one of the client's acquisitions, preferring this task's."""
        acquiring = [each for each in task.client.tasks if each.is_acquiring]
        if acquiring:
            (task if task.is_acquiring else self._rng.choice(acquiring)).interrupt()

    def freeze(self, task: Task) -> None:
        """Pause the worker."""
        task.frozen_until = self._world.timeline.now + self._rng.span((10.0, 100.0, 1000.0))

    def freeze_and_expire(self, task: Task) -> None:
        """Pause the worker and expire its session. The worker later resumes where it stopped."""
        self.freeze(task)
        self.expire(task)

    def lag(self, task: Task) -> None:
        """Increase the replication lag of the client's servers."""
        task.client.lag = self._rng.span((100.0, 1000.0))

    def throttle(self, task: Task) -> None:
        """Make the client's server throttle half of its requests for a while."""
        task.client.throttled_until = self._world.timeline.now + self._rng.span((10.0, 100.0))

    def restart_store(self, task: Task) -> None:
        self._world.store.restart()

    def restore_store(self, task: Task) -> None:
        self._world.store.restore()

    def break_store(self, task: Task) -> None:
        self._world.store.broken = self._rng.choice((1, 3))

    # --- changes by other clients -----------------------------------------------------------------------------------

    def delete_contender(self, task: Task) -> None:
        tree = self._world.leader.tree
        contenders = [path for path, entry in tree.items() if entry.ephemeralOwner]
        if self._rng.happens(0.5):
            contenders = contenders[-1:]  # the newest contender
        self._delete(contenders)

    def touch_contender(self, task: Task) -> None:
        """Rewrite a contender's data, as a holder does when it records its acquisition time."""
        leader = self._world.leader
        contenders = [path for path, entry in leader.tree.items() if entry.ephemeralOwner]
        if contenders:
            path = self._rng.choice(contenders)
            leader.write(core.SetData(path, leader.tree[path].data), 0)
            self._world.follow()

    def delete_counter(self, task: Task) -> None:
        tree = self._world.leader.tree
        self._delete([path for path in tree if path.startswith(f"{LAYOUT.locks}/") and path.count("/") == 4])

    def delete_lock(self, task: Task) -> None:
        tree = self._world.leader.tree
        self._delete([path for path in tree if path.startswith(f"{LAYOUT.locks}/") and path.count("/") == 3])

    def recreate_lock(self, task: Task) -> None:
        """Replace a childless lock with a new one, which another session holds briefly."""
        world, tree, lock = self._world, self._world.leader.tree, LAYOUT.lock("a")
        if lock in tree and not tree[lock].children and (epoch := int(tree[LAYOUT.epoch].data) + 1) < EPOCHS:
            self._delete([lock])
            owner, counter = world.new_session(), counter_path(lock, epoch)
            opening = (
                core.SetData(LAYOUT.epoch, b"%d" % epoch),
                core.Create(lock, PLACEHOLDER),
                core.SetData(lock, dump(epoch=epoch)),
                core.Create(counter),
                core.Create(f"{counter}/{contender_name('x-', 0)}", dump(guid="other"), ephemeral=True),
            )
            world.leader.write(core.Multi(opening), owner)
            world.follow()
            world.timeline.after(20.0, world.close, owner)

    def delete_namespace(self, task: Task) -> None:
        self._delete([path for path in self._world.leader.tree if path == LAYOUT.namespace])

    def replace_holder(self, task: Task) -> None:
        """Like `replace_namespace`, but another session holds the lock, and also waits at the old holder's path."""
        leader = self._world.leader
        contenders = [path for path in leader.tree if parse_node_name(path.rpartition("/")[2])]
        if contenders and sequence_of(contenders[0]) > 0:
            self.replace_namespace(task, contenders[0])
            counter, _, name = contenders[0].rpartition("/")
            draft, first = leader.draft(), contender_name("x-", 0)
            draft.tree[f"{counter}/{first}"] = draft.tree[contenders[0]]
            draft.tree[counter] = draft.tree[counter]._replace(children=(first, name), sequence=sequence_of(name) + 1)
            leader.commit(draft)
            self._world.follow()

    def replace_namespace(self, task: Task, owned: str = "") -> None:
        """Recreate the namespace with the same sequence numbers. Another session briefly owns the newest path."""
        world, leader = self._world, self._world.leader
        before = leader.tree
        contenders = [path for path in before if parse_node_name(path.rpartition("/")[2])]
        if not contenders:
            return
        self.delete_namespace(task)
        draft, zxid, owner = leader.draft(), leader.zxid + 1, world.new_session()
        kept = {path: entry for path, entry in before.items() if not entry.ephemeralOwner}
        kept[LAYOUT.namespace] = kept[LAYOUT.namespace]._replace(data=dump(id=world.fresh_id()))
        owned = owned or contenders[-1]
        kept[owned] = before[owned]._replace(data=dump(guid="other"), ephemeralOwner=owner)
        for path, entry in kept.items():
            children = tuple(name for name in entry.children if f"{path.rstrip('/')}/{name}" in kept)
            draft.tree[path] = entry._replace(czxid=zxid, pzxid=zxid, children=children, is_container=False)
        leader.commit(draft)
        world.follow()
        world.timeline.after(20.0, world.close, owner)

    def repair_namespace(self, task: Task) -> None:
        """Raise the epoch by 100 like `zkfence epoch raise`, but without closing the existing counter paths."""
        leader = self._world.leader
        epoch = leader.tree.get(LAYOUT.epoch)
        if epoch is not None and int(epoch.data) + 100 < EPOCHS:
            cutoff = int(epoch.data) + 100
            identity = replace(load_identity(LAYOUT.namespace, leader.tree[LAYOUT.namespace].data), cutoff=cutoff)
            name = core.SetData(LAYOUT.namespace, identity.to_data())
            leader.write(core.Multi((name, core.SetData(LAYOUT.epoch, b"%d" % cutoff))), 0)
            self._world.follow()

    def lose_ensemble(self, task: Task) -> None:
        """Delete the namespace once. The workers recreate it with an interim id, and with lower epochs."""
        world, tree = self._world, self._world.leader.tree
        if world.checker.loss is None and LAYOUT.epoch in tree:
            identity = load_identity(LAYOUT.namespace, tree[LAYOUT.namespace].data)
            world.checker.loss = Loss(identity.id, int(tree[LAYOUT.epoch].data), world.leader.zxid)
            self.delete_namespace(task)

    def adopt(self, task: Task) -> None:
        """Adopt the lost id like `zkfence namespace adopt`, but leave the existing locks, as if they were busy."""
        if (loss := self._world.checker.loss) is not None:
            adopter = Task(task.client, "adopter")
            adopter.steps = self._adopting(loss)
            adopter.wake()

    def _adopting(self, loss: Loss) -> Steps:
        with suppress(core.SessionLost, NamespaceDamaged, RepairRefused, EpochExhausted):
            yield from raise_cutoff(LAYOUT, loss.epoch, loss.id, force=True)

    def tidy(self, task: Task) -> None:
        """Remove idle locks, using this worker's connection."""
        tidier = Task(task.client, "tidier")
        tidier.steps = self._tidying()
        tidier.wake()

    def _tidying(self) -> Steps:
        with suppress(core.SessionLost, NamespaceDamaged):
            locks = [f"{LAYOUT.locks}/{name}" for name in (yield from list_lock_nodes(LAYOUT))]
            yield from remove_idle(LAYOUT, locks, self._world.leader.zxid)

    def retire(self, task: Task) -> None:
        """Retire marks, using this worker's connection. Several retirements may overlap."""
        retirer = Task(task.client, "retirer")
        retirer.steps = self._retiring(self._rng.choice(("", "a")))
        retirer.wake()

    def _retiring(self, names: str) -> Steps:
        store = self._world.store
        with suppress(core.SessionLost, NamespaceDamaged, RepairRefused):
            found = yield from find_floor(LAYOUT, names, lambda done, total: None)
            loss = self._world.checker.loss
            if loss is not None and found.identity.id != loss.id:
                return  # `retire_marks` waits for the adoption
            floors = found.by_id()
            for each, floor in floors.items():
                yield core.Backoff(0)
                store.raise_floor(f"{each}/{names}", floor)
            for each in found.retirable_ids:
                # The retirement may be interrupted.
                while self._rng.happens(0.9) and store.retire_one(f"{each}/{names}", floors[each]):
                    yield core.Backoff(0)

    def _delete(self, paths: list[str]) -> None:
        if paths:
            leader, path = self._world.leader, self._rng.choice(paths)
            if self._world.trace is not None:
                self._world.log(f"an operator deletes {path}")
            draft = leader.draft()
            draft.delete_all(path)
            leader.commit(draft)
            self._world.follow()

    def create_foreign_node(self, task: Task) -> None:
        """Create a node that is not a contender in a counter path."""
        leader = self._world.leader
        counters = [path for path in leader.tree if path.startswith(f"{LAYOUT.locks}/") and path.count("/") == 4]
        counters = [path for path in counters if not leader.tree[path].ephemeralOwner]
        if counters:
            leader.write(core.Create(f"{self._rng.choice(counters)}/stranger"), 0)
            self._world.follow()
