"""Small configurations for exhaustive search, in which every fault and reordering is an explicit decision.

Steps take no time and run in FIFO order unless a decision delays them.
"""

from collections.abc import Callable, Sequence
from heapq import heappop
from typing import Any, Final, NamedTuple

from zkfence._core._kinds import EXCLUSIVE, READ, semaphore

from .decisions import Decisions
from .profile import Profile
from .task import Task
from .timeline import Timeline
from .world import World
from .zookeeper import END

LATE: Final = 50.0  # longer than any response timeout


class Configuration(NamedTuple):
    name: str
    deviations: int  # maximum per run
    faults: Sequence[str]
    profile: Profile


class ReorderingTimeline(Timeline):
    """A timeline in which a decision can delay a step until after the next step, or until all others are idle."""

    def __init__(self, decisions: Decisions, log: Callable[[str], object]) -> None:
        super().__init__()
        self._decisions = decisions
        self._log = log

    def run(self, before_each: Callable[[], object]) -> None:
        due = self._due
        while due:
            self.now, _, action, arguments = heappop(due)
            wait = self._decisions.decide(3) if due else 0
            if wait:
                self._log(f"{action.__qualname__} has to wait" + (" for long" if wait == 2 else ""))
                self.after(LATE if wait == 2 else due[0][0] - self.now, action, *arguments)
                continue
            before_each()
            action(*arguments)


class SmallWorld(World):
    """A world that may inject any of ``faults`` at each trigger point."""

    def __init__(
        self, decisions: Decisions, profile: Profile, faults: Sequence[str], *, is_traced: bool = False
    ) -> None:
        super().__init__(decisions, profile, is_traced=is_traced)
        self.timeline = ReorderingTimeline(decisions, self.log if is_traced else str)
        self._decisions = decisions
        self._kinds = (None, *faults)

    def trigger(self, event: str, task: Task) -> None:
        kind = self._kinds[self._decisions.decide(len(self._kinds))]
        if kind is not None:
            self.timeline.after(0.0, self._faults.inject, kind, task)


def _small(name: str, deviations: int, faults: Sequence[str] = (), **changes: Any) -> Configuration:
    """Build a configuration. The default is two workers that acquire one lock once in an existing namespace."""
    profile: dict[str, Any] = {
        "kinds": [EXCLUSIVE], "locks": 1, "workers": 2, "rounds": 1, "waits": 1.0, "long_hold_rate": 1.0,
        "downgrades": 0.0, "uses_store": False, "ignores_loss": True, "end": END, "ceiling": 5, "crowd": 16,
        "first_epoch": 1, "interleave_rate": 0.0, "pause_rate": 0.0, "pause": 0.0, "confirm_rate": 0.0,
        "store_latency": 0.0, "drop_rate": 0.0, "duplicate_rate": 0.0, "faults": (),
    }  # fmt: skip
    profile |= changes
    lag = profile.pop("lag", 0.0)
    clients = profile.setdefault("clients", profile["workers"])
    profile["links"] = [(0.0, lag)] * clients
    return Configuration(name, deviations, faults, Profile(**profile))


CONFIGURATIONS: Final = (
    _small("two", 3),
    _small("two in turns", 2, rounds=2, crowd=1),
    _small("three in turns", 1, workers=3, rounds=4, end=13, ceiling=12),
    _small("two in a new namespace", 2, first_epoch=0),
    _small("two roll", 2, rounds=2, ceiling=1),
    _small("two at the counter's end", 1, rounds=6),
    _small("three roll", 2, workers=3, ceiling=1),
    _small("threads of one client", 2, workers=3, clients=1, rounds=2),
    _small("threads of one client, and a second client", 2, workers=3, clients=2, rounds=2),
    _small(
        "threads of one client whose nodes are deleted",
        2,
        ["delete_contender", "delete_lock", "cut"],
        workers=3,
        clients=1,
    ),
    _small(
        "threads of one client with a warm cache",
        1,
        ["delete_contender", "cut"],
        rounds=4,
        clients=1,
        end=13,
        ceiling=12,
    ),
    _small(
        "threads of one client with a warm cache, cancelled",
        1,
        ["interrupt"],
        workers=3,
        rounds=4,
        clients=1,
        end=13,
        ceiling=12,
    ),
    _small(
        "an unexpected second client",
        1,
        ["delete_namespace", "delete_lock", "cut"],
        rounds=5,
        end=13,
        ceiling=12,
    ),
    _small("a writer and two readers", 2, workers=3, kinds=[EXCLUSIVE, READ, READ]),
    _small("a reader in front of writers", 1, workers=3, rounds=2, kinds=[READ, EXCLUSIVE, EXCLUSIVE], crowd=1),
    _small("a downgrade", 2, workers=3, kinds=[EXCLUSIVE, EXCLUSIVE, READ], downgrades=1.0),
    _small("an interrupted downgrade", 2, ["cut", "interrupt"], downgrades=1.0),
    _small("two permits for three", 1, workers=3, kinds=[semaphore(2)]),
    _small("servers lag", 2, rounds=2, lag=1.0),
    _small("connections break", 2, ["cut"], lag=1.0),
    _small("sessions expire", 2, ["expire", "partition"], rounds=2, confirm_rate=0.1),
    _small("acquisitions are cancelled", 2, ["interrupt"], rounds=2),
    _small("contenders are deleted", 2, ["delete_contender"], rounds=2),
    _small("locks are deleted", 2, ["delete_counter", "delete_lock", "delete_namespace"], rounds=2, first_epoch=0),
    _small("locks are opened during a repair", 2, ["repair_namespace"], workers=3, locks=2, clients=1),
    _small("a shared epoch, and deletions", 2, ["delete_lock", "tidy", "repair_namespace"], shares=True),
    _small(
        "a shared epoch, and an earlier release",
        1,
        ["delete_lock", "cut", "interrupt"],
        shares=True,
        legacy=1,
        rounds=2,
    ),
    _small("handoffs", 1, ["interrupt", "expire", "touch_contender"], workers=4, legacy=1, downgrades=1.0),
    _small("temporary locks", 2, rounds=2, temporary=1.0),
    _small("temporary locks in shared epochs", 1, ["cut", "interrupt"], rounds=2, shares=True, temporary=1.0),
    _small("a lock is reopened in a shared epoch", 2, ["delete_counter", "delete_lock"], shares=True, rounds=2),
    _small("the version of /epoch wraps around", 2, workers=3, locks=2, clients=2, first_version=2**31 - 1),
    _small("idle locks are removed", 2, ["tidy"], rounds=2),
    _small("a store", 2, uses_store=True, first_epoch=2**28),
    _small("a store that fails", 2, ["restart_store", "break_store"], uses_store=True),
    _small("a store, and paused holders", 2, ["freeze_and_expire"], uses_store=True, first_epoch=2**28),
    _small("a store that is restored", 2, ["restore_store", "freeze_and_expire"], uses_store=True),
    _small("a store, and a paused reader", 2, ["freeze_and_expire"], uses_store=True, kinds=[READ, EXCLUSIVE]),
)
