"""Workload and fault parameters, drawn from extreme values for each seed (swarm testing).

Moderate values for every parameter would rarely trigger bugs that need one extreme condition.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final, NamedTuple

from zkfence._core._kinds import EXCLUSIVE, READ, Kind, semaphore

from .zookeeper import END, SATURATED

_WRITE_EVENTS: Final = ("create", "delete", "multi")  # writes committed by the leader
_STORE_EVENTS: Final = ("claim", "read", "write")  # requests applied by the store
EVENTS: Final = (*_WRITE_EVENTS, *_STORE_EVENTS, "grant", "step")

_NETWORK_FAULTS: Final = ("cut", "expire", "partition", "lag", "throttle")
_STALL_FAULTS: Final = ("freeze", "freeze_and_expire", "interrupt")
_DELETION_FAULTS: Final = ("delete_contender", "delete_counter", "delete_lock", "delete_namespace", "tidy")
_STORE_FAULTS: Final = ("restart_store", "break_store")
FAULTS: Final = (
    *_NETWORK_FAULTS,
    *_STALL_FAULTS,
    *_DELETION_FAULTS,
    *_STORE_FAULTS,
    "create_foreign_node",
    "repair_namespace",
)

_LOCK_MIXES: Final[Sequence[Sequence[Kind]]] = (
    [EXCLUSIVE],
    [EXCLUSIVE],
    [EXCLUSIVE],
    [EXCLUSIVE, READ],
    [READ, READ, EXCLUSIVE],
    [semaphore(2)],
)


class Fault(NamedTuple):
    """A fault injected up to ``delay`` after the ``nth`` occurrence of a trigger event."""

    kind: str
    event: str
    nth: int
    delay: float


@dataclass(frozen=True, slots=True)
class Profile:
    kinds: Sequence[Kind]  # assigned to the workers round-robin
    locks: int
    clients: int
    workers: int
    rounds: int
    waits: float  # probability that an acquisition is blocking
    long_hold_rate: float  # probability of holding the lock until the simulation is idle
    downgrades: float  # probability that a writer downgrades to a reader
    uses_store: bool
    ignores_loss: bool  # holders keep writing after losing the lock
    end: int  # highest ZooKeeper sequence number
    ceiling: int
    crowd: int  # queue length from which the watermark is used
    first_epoch: int
    links: Sequence[tuple[float, float]]  # (request latency, server lag) per client
    interleave_rate: float  # probability of interleaving between the requests of a batch
    pause_rate: float  # probability that a process pauses between two steps
    pause: float  # maximum duration of a process pause
    confirm_rate: float  # probability that a grant must be confirmed by a write
    store_latency: float  # maximum normal latency to the store
    drop_rate: float
    duplicate_rate: float
    faults: Sequence[Fault]
    legacy: int = 0  # number of clients that use the protocol of older zkfence versions
    shares: bool = False  # non-legacy clients use shared epochs from the start
    names: str = ""  # one-letter lock names that each acquisition picks from
    temporary: float = 0.0  # probability that a non-legacy acquisition creates container nodes
    retires: bool = False  # whether the store's marks can be retired
    first_version: int = 0  # the initial version of /epoch
    first_cversion: int = 0  # the initial cversion of /locks


def draw(random: Random, seed: int) -> Profile:
    """Draw a seed's profile. Every sixth seed retires marks, every fifth has temporary locks, every seventh is aged."""
    if seed % 6 == 5:
        theme = random.choice((_floors, _retired, _rebuilt))
        profile = replace(_random_profile(random), retires=True, **theme(random))
    elif seed % 101 >= 98:
        theme = (_early_retirement, _late_reopening, _late_release)[seed % 101 - 98]
        profile = replace(_random_profile(random), **theme(random))
    else:
        profile = _themed(random)
    if seed % 7 == 6:
        profile = _aged(random, profile)
    return _temporary(random, profile) if seed % 5 == 4 else profile


def _aged(random: Random, profile: Profile) -> Profile:
    """Start just before the version of /epoch wraps around, before it reaches -1, or before the last epoch."""
    left = random.randint(1, 4)
    epoch, version = random.choice(((2**31 - left, 2**31 - left), (2**32 - 9, -1 - left), (2**32 - 1 - left, 7)))
    cversion = random.choice((2**31 - 2 * left, SATURATED))
    return replace(profile, first_epoch=epoch, first_version=version, first_cversion=cversion)


def _temporary(random: Random, profile: Profile) -> Profile:
    profile = replace(profile, temporary=random.choice((1.0, 1.0, 0.5)))
    if random.random() < 0.8:
        return profile
    # Names are rarely reused, so nodes leaked by an interrupted acquisition remain detectable.
    return replace(profile, names="abcdef", faults=[*profile.faults, *_faults(random, ["interrupt"], ["multi"], 2, 6)])


def _themed(random: Random) -> Profile:
    """Draw a random profile and, for most seeds, override part of it with a theme."""
    profile = _random_profile(random)
    themes = (
        _rolls,
        _pairs,
        _turns,
        _recreated,
        _openings,
        _tidied,
        _zombies,
        _sharing,
        _handoffs,
        _reused,
        _cached,
        _overtaken,
    )
    theme = random.choice((None, None, None, None, *themes))
    return profile if theme is None else replace(profile, **theme(random))


def _random_profile(random: Random) -> Profile:
    pick = random.choice
    workers = pick((1, 2, 2, 2, 3, 3, 4, 5))
    clients = min(workers, pick((1, 2, 2, 3)))
    lags = pick(((0.0,), (0.0, 1.0), (0.0, 1.0, 10.0, 100.0)))
    kinds, events = random.sample(FAULTS, pick((1, 1, 2, 3))), random.sample(EVENTS, pick((1, 1, 2)))
    return Profile(
        kinds=pick(_LOCK_MIXES),
        locks=pick((1, 1, 1, 1, 2)),
        clients=clients,
        workers=workers,
        rounds=max(1, pick((3, 6, 12)) // workers),
        waits=pick((1.0, 1.0, 0.5)),
        long_hold_rate=pick((0.0, 0.3, 1.0)),
        downgrades=pick((0.0, 0.0, 0.5)),
        uses_store=random.random() < 0.3,
        ignores_loss=pick((True, False)),
        end=END,
        ceiling=pick((1, 2, 2, 5)),
        crowd=pick((1, 16)),
        first_epoch=pick((0, 0, 2**28)),
        links=[(pick((0.1, 1.0, 1.0, 10.0)), pick(lags)) for _ in range(clients)],
        interleave_rate=pick((0.0, 0.3, 1.0)),
        pause_rate=pick((0.0, 0.05, 0.3)),
        pause=pick((1.0, 10.0, 100.0)),
        confirm_rate=pick((0.0, 0.0, 0.3)),
        store_latency=pick((0.1, 1.0, 8.0, 30.0)),
        drop_rate=pick((0.0, 0.0, 0.1, 0.3)),
        duplicate_rate=pick((0.0, 0.0, 0.5)),
        faults=_faults(random, kinds, events, pick((0, 1, 2, 4, 8)), pick((6, 12, 30))),
        legacy=pick((0, 0, 1)),
        shares=pick((False, False, True)),
    )


def _faults(random: Random, kinds: Sequence[str], events: Sequence[str], number: int, latest: int) -> Sequence[Fault]:
    """Draw ``number`` random faults, each injected at the n-th occurrence of its trigger.

    n is at most ``latest``. For the frequent "step" trigger, the limit is ten times higher.
    """
    faults = []
    for _ in range(number):
        event = random.choice(events)
        nth = random.randint(1, latest * 10 if event == "step" else latest)
        faults.append(Fault(random.choice(kinds), event, nth, random.choice((0, 0, 1, 10))))
    return faults


# --- themes -----------------------------------------------------------------------------------------------------


def _rolls(random: Random) -> dict[str, Any]:
    """Return a theme with short epochs, high contention and few faults."""
    clients = random.choice((2, 3))
    return {
        "clients": clients,
        "workers": random.choice((3, 4)),
        "rounds": 3,
        "locks": 1,
        "ceiling": random.choice((1, 2, 2, 3)),
        "uses_store": False,
        "links": [(1.0, 0.0)] * clients,
        "interleave_rate": 1.0,
        "pause_rate": 0.0,
        "faults": _faults(random, FAULTS, _WRITE_EVENTS, random.choice((0, 0, 1)), 10),
    }


def _pairs(random: Random) -> dict[str, Any]:
    """Return a theme with two alternating clients, warm caches, and one fault type on one request type."""
    kinds = ("cut", "expire", "partition", "interrupt", "delete_contender", "delete_contender", "delete_namespace")
    return {
        "clients": 2,
        "workers": 2,
        "rounds": 5,
        "locks": 1,
        "ceiling": 5,
        "uses_store": False,
        "links": [(1.0, random.choice((0.0, 0.0, 10.0)))] * 2,
        "interleave_rate": 1.0,
        "faults": _faults(random, [random.choice(kinds)], [random.choice(("create", *_WRITE_EVENTS))], 4, 10),
    }


def _turns(random: Random) -> dict[str, Any]:
    """Return a theme with repeated acquisitions in long epochs."""
    workers = random.choice((2, 3, 4))
    clients = random.choice((1, workers, workers))
    return {
        "clients": clients,
        "workers": workers,
        "rounds": 5,
        "locks": 1,
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE], [EXCLUSIVE, EXCLUSIVE, READ])),
        "end": 32,
        "ceiling": random.choice((12, 30)),
        "uses_store": False,
        "links": [(1.0, random.choice((0.0, 0.0, 10.0))) for _ in range(clients)],
    }


def _recreated(random: Random) -> dict[str, Any]:
    """Return a theme in which nodes in use are deleted and recreated with the same names and numbers."""
    kinds = [random.choice(_DELETION_FAULTS[1:]), random.choice((*_NETWORK_FAULTS, *_STALL_FAULTS, "delete_namespace"))]
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 3,
        "locks": 1,
        "ceiling": 5,
        "first_epoch": 0,
        "links": [(random.choice((0.1, 1.0)), random.choice((0.0, 0.0, 10.0))) for _ in range(3)],
        "faults": _faults(random, kinds, ["grant", random.choice(_WRITE_EVENTS)], random.choice((1, 2, 3)), 8),
    }


def _tidied(random: Random) -> dict[str, Any]:
    """Return a theme in which idle locks are repeatedly removed while workers acquire and release them."""
    workers = random.choice((1, 2, 3))
    return {
        "clients": workers,
        "workers": workers,
        "rounds": 6 // workers,
        "long_hold_rate": 0.0,
        "ceiling": random.choice((1, 2, 5)),
        "uses_store": False,
        "links": [(random.choice((0.1, 1.0)), random.choice((0.0, 0.0, 10.0))) for _ in range(workers)],
        "faults": _faults(
            random, ("tidy", "tidy", random.choice(FAULTS)), ("delete", random.choice(_WRITE_EVENTS)), 6, 8
        ),
    }


def _openings(random: Random) -> dict[str, Any]:
    """Return a theme in which one client repeatedly creates two locks concurrently during namespace repairs."""
    return {
        "clients": 1,
        "workers": 4,
        "rounds": 2,
        "locks": 2,
        "ceiling": 5,
        "uses_store": False,
        "links": [(1.0, 0.0)],
        "interleave_rate": 1.0,
        "faults": [
            *_faults(random, ["repair_namespace"], _WRITE_EVENTS, 3, 8),
            *_faults(random, ["delete_lock"], ["grant"], 2, 6),
        ],
    }


def _sharing(random: Random) -> dict[str, Any]:
    """Return a theme in which fast and slow clients use shared epochs while locks are deleted and repaired."""
    fault_kinds = ("freeze", random.choice(("repair_namespace", "delete_namespace", "interrupt", "cut", "delete_lock")))
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 3,
        "shares": True,
        "names": random.choice(("a", "ab")),
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE], [EXCLUSIVE], [semaphore(2)])),
        "long_hold_rate": 0.0,
        "ceiling": 5,
        "uses_store": False,
        "links": [(random.choice((0.1, 1.0, 10.0)), 0.0) for _ in range(3)],
        "interleave_rate": 1.0,
        "faults": [
            *_faults(random, ("delete_lock", "delete_lock", "tidy"), ("grant", "delete"), 6, 8),
            *_faults(random, fault_kinds, ["multi"], 3, 12),
        ],
    }


def _handoffs(random: Random) -> dict[str, Any]:
    """Return a theme with a queue of separate clients, in which waiters disappear and holders downgrade."""
    kinds = ("delete_contender", random.choice(("interrupt", "expire", "touch_contender", "touch_contender")))
    return {
        "clients": 4,
        "workers": random.choice((3, 4)),
        "rounds": 2,
        "pause_rate": 0.3,
        "locks": 1,
        "kinds": [EXCLUSIVE],
        "waits": 1.0,
        "end": 32,
        "ceiling": 30,
        "uses_store": False,
        "links": [(1.0, random.choice((0.0, 0.0, 10.0))) for _ in range(4)],
        "faults": _faults(random, kinds, ("create", "create", "grant"), 10, 8),
    }


def _reused(random: Random) -> dict[str, Any]:
    """Return a theme in which fast clients reuse a slow client's paths in a repeatedly recreated namespace."""
    return {
        "clients": 2,
        "workers": random.choice((2, 3, 4)),
        "rounds": 4,
        "locks": 1,
        "kinds": [EXCLUSIVE],
        "waits": 1.0,
        "long_hold_rate": random.choice((0.5, 1.0)),
        "ceiling": 5,
        "first_epoch": 0,
        "legacy": random.choice((0, 1)),
        "downgrades": random.choice((0.0, 1.0)),
        "shares": False,
        "uses_store": False,
        "links": [(0.01, 0.0), (random.choice((0.01, 3.0, 10.0)), 0.0)],
        "faults": _faults(
            random, ("delete_namespace", "replace_namespace"), [random.choice(("create", "delete", "grant"))], 6, 10
        ),
    }


def _late_release(random: Random) -> dict[str, Any]:
    """Return a theme in which a release writes its watermark to a namespace that was recreated meanwhile."""
    return {
        **_reused(random),
        "workers": 2,
        "crowd": 1,
        "long_hold_rate": 0.0,
        "downgrades": 0.0,
        "pause_rate": 0.0,
        "links": [(3.0, 0.0)] * 2,
        "faults": [Fault("replace_holder", "grant", random.randint(2, 3), 1)],
    }


def _cached(random: Random) -> dict[str, Any]:
    """Return a theme in which readers and writers share the cache of one session, which may expire."""
    return {
        "clients": 1,
        "workers": 3,
        "rounds": 3,
        "locks": 1,
        "kinds": [READ, READ, EXCLUSIVE],
        "waits": 0.5,
        "long_hold_rate": 0.3,
        "pause_rate": 0.3,
        "end": 32,
        "ceiling": 30,
        "uses_store": False,
        "faults": _faults(random, ("expire", "partition"), ["create"], random.choice((0, 3)), 8),
    }


def _overtaken(random: Random) -> dict[str, Any]:
    """Return a theme in which a lock is created, granted and deleted between two requests of a slow client."""
    return {
        "clients": 2,
        "workers": 2,
        "rounds": 1,
        "shares": True,
        "uses_store": False,
        "links": [(0.001, 0.0), (0.04, 0.0)],
        "interleave_rate": 1.0,
        "pause_rate": 0.0,
        "faults": [Fault("delete_lock", "grant", 1, 0)],
    }


def _late_reopening(random: Random) -> dict[str, Any]:
    """Return a theme in which a childless lock is recreated while a client is about to reopen it."""
    return {
        **_overtaken(random),
        "clients": 1,
        "workers": 1,
        "kinds": [EXCLUSIVE],
        "rounds": 2,
        "legacy": 0,
        "links": [(1.0, 0.0)],
        "faults": [Fault("delete_counter", "grant", 1, 0), Fault("recreate_lock", "grant", 1, 10)],
    }


def _floors(random: Random) -> dict[str, Any]:
    """Return a theme in which floors are repeatedly computed while locks are created, rolled over and lost."""
    events = ("multi", random.choice((*_WRITE_EVENTS, "grant", "step")))
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 2,
        "shares": random.choice((True, True, False)),
        "names": random.choice(("a", "ab")),
        "uses_store": False,
        "links": [(random.choice((0.1, 1.0, 10.0)), random.choice((0.0, 0.0, 10.0))) for _ in range(3)],
        "faults": [
            *_faults(random, ["retire"], events, 6, 8),
            *_faults(random, ("tidy", "freeze", random.choice(FAULTS)), events, random.choice((0, 2, 4)), 8),
        ],
    }


def _retired(random: Random) -> dict[str, Any]:
    """Return a theme in which paused holders resume after their locks and marks were removed.

    The namespace is never deleted: a retired resource accepts another namespace, whose tokens are not comparable.
    """
    fault_kinds = random.choice((*_STALL_FAULTS, *_NETWORK_FAULTS, *_STORE_FAULTS, "delete_lock", "repair_namespace"))
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 3,
        "locks": 1,
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE, READ], [READ, EXCLUSIVE, READ], [semaphore(2)])),
        "waits": random.choice((0.0, 0.5, 1.0)),
        "uses_store": True,
        "ignores_loss": True,
        "links": [(random.choice((0.1, 1.0)), 0.0)] * 3,
        "faults": [
            *_faults(random, ("freeze_and_expire", "freeze_and_expire", fault_kinds), (*_STORE_EVENTS, "grant"), 4, 6),
            *_faults(random, ("tidy", "delete_lock"), ("delete", "write"), 8, 6),
            *_faults(random, ["retire"], ("delete", "multi", "write"), 10, 8),
        ],
    }


def _rebuilt(random: Random) -> dict[str, Any]:
    """Return a theme in which workers use an interim id between the loss of the ensemble and the adoption."""
    lost_at = random.randint(1, 2)
    return {
        **_retired(random),
        "kinds": [EXCLUSIVE],
        "first_epoch": random.choice((1, 20)),
        "long_hold_rate": 0.0,
        "faults": [
            Fault("freeze", "grant", lost_at, 0),
            Fault("lose_ensemble", "grant", lost_at, 0),
            *_faults(random, ["adopt"], ("write", "claim", "grant"), 4, 5),
            *_faults(random, ("tidy", "delete_lock", "freeze_and_expire"), ("delete", "write", "grant"), 4, 8),
            *_faults(random, ["retire"], ("delete", "multi", "grant"), 10, 8),
        ],
    }


def _early_retirement(random: Random) -> dict[str, Any]:
    """Return a theme in which a lock from before the adoption keeps the floor below the lost ensemble's tokens."""
    return {
        **_rebuilt(random),
        "retires": True,
        "first_epoch": 20,
        "ceiling": 1,
        "rounds": 1,
        "waits": 1.0,
        "temporary": 1.0,
        "long_hold_rate": 0.5,
        "store_latency": 0.1,
        "drop_rate": 0.5,  # the lost ensemble's holder must not leave a mark
        "pause_rate": 0.0,
        "faults": [
            *[Fault("freeze", "grant", 1, 0)] * 2,
            Fault("lose_ensemble", "grant", 1, 0),
            Fault("adopt", "grant", 3, 0),
            *[Fault("retire", "grant", 3, 30)] * 6,
        ],
    }


def _zombies(random: Random) -> dict[str, Any]:
    """Return a theme in which holders keep using the store after losing the lock."""
    return {
        "clients": 2,
        "workers": 2,
        "rounds": 3,
        "locks": 1,
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE], [EXCLUSIVE, READ])),
        "uses_store": True,
        "ignores_loss": True,
        "links": [(random.choice((0.1, 1.0)), 0.0)] * 2,
        "faults": _faults(
            random,
            ("freeze_and_expire", random.choice((*_STALL_FAULTS, *_NETWORK_FAULTS, *_STORE_FAULTS))),
            _STORE_EVENTS,
            3,
            10,
        ),
    }
