"""Weather: what one seed is about. Drawn anew for each, from extremes (swarm testing).

A run that has a little of everything hardly ever meets a bug that needs much of one thing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final, NamedTuple

from zkfence._core._kinds import EXCLUSIVE, READ, Kind, semaphore

from .zookeeper import END

_REQUESTS: Final = ("create", "delete", "multi")  # what the leader has just ordered
_USE: Final = ("claim", "read", "write")  # what the store has just carried out
MOMENTS: Final = (*_REQUESTS, *_USE, "grant", "step")

_APART: Final = ("cut", "expire", "vanish", "lag", "throttle")
_STILL: Final = ("freeze", "oversleep", "interrupt")
_REMOVED: Final = ("delete_contender", "delete_counter", "delete_lock", "delete_namespace", "tidy")
_STORE: Final = ("restart_store", "break_store")
FAULTS: Final = (*_APART, *_STILL, *_REMOVED, *_STORE, "make_a_stranger", "repair_namespace")

_CASTS: Final[Sequence[Sequence[Kind]]] = (
    [EXCLUSIVE],
    [EXCLUSIVE],
    [EXCLUSIVE],
    [EXCLUSIVE, READ],
    [READ, READ, EXCLUSIVE],
    [semaphore(2)],
)


class Fault(NamedTuple):
    """Something that goes wrong a moment after the ``nth`` time that something else has happened."""

    kind: str
    moment: str
    nth: int
    delay: float


@dataclass(frozen=True, slots=True)
class Weather:
    kinds: Sequence[Kind]  # dealt out to the workers in turn
    locks: int
    clients: int
    workers: int
    rounds: int
    waits: float  # how many acquisitions wait
    patience: float  # how many holders keep the lock until nothing else happens
    downgrades: float  # how many writers go on as readers
    uses_store: bool
    is_deaf: bool  # holders do not heed that they have lost the lock, or hear of it too late
    end: int  # the last number that a sequence gives
    ceiling: int
    crowd: int  # from how many contenders on the watermark is used
    first_epoch: int
    links: Sequence[tuple[float, float]]  # of each client: how long requests take, and how far its servers lag
    split: float  # how often other things happen between the requests of a batch
    hesitation: float  # how often a process stands still between two steps
    pause: float  # and how long
    doubt: float  # how often a grant has to be proved by a write
    distance: float  # of the store
    losses: float
    doubles: float
    faults: Sequence[Fault]
    legacy: int = 0  # so many clients open locks, contend and downgrade as earlier releases do
    shares: bool = False  # the others open locks in shared epochs from the start
    names: str = ""  # each acquisition picks one of these locks
    temporary: float = 0.0  # how many acquisitions create containers; none of the legacy clients' do
    retires: bool = False  # the store's marks can be retired


def draw(random: Random, seed: int) -> Weather:
    """Every sixth seed retires marks, and every fifth has temporary locks."""
    if seed % 6 == 5:
        weather = replace(_anything(random), retires=True, **random.choice((_floors, _retired))(random))
    else:
        weather = _themed(random)
    return _temporary(random, weather) if seed % 5 == 4 else weather


def _temporary(random: Random, weather: Weather) -> Weather:
    weather = replace(weather, temporary=random.choice((1.0, 1.0, 0.5)))
    if random.random() < 0.8:
        return weather
    # Few names are used twice, so what an interrupted opening leaves behind stays.
    return replace(weather, names="abcdef", faults=[*weather.faults, *_faults(random, ["interrupt"], ["multi"], 2, 6)])


def _themed(random: Random) -> Weather:
    """Most seeds have a theme, the others whatever comes."""
    weather = _anything(random)
    themes = (
        _rolls,
        _pairs,
        _turns,
        _anew,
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
    return weather if theme is None else replace(weather, **theme(random))


def _anything(random: Random) -> Weather:
    pick = random.choice
    workers = pick((1, 2, 2, 2, 3, 3, 4, 5))
    clients = min(workers, pick((1, 2, 2, 3)))
    lags = pick(((0.0,), (0.0, 1.0), (0.0, 1.0, 10.0, 100.0)))
    kinds, moments = random.sample(FAULTS, pick((1, 1, 2, 3))), random.sample(MOMENTS, pick((1, 1, 2)))
    return Weather(
        kinds=pick(_CASTS),
        locks=pick((1, 1, 1, 1, 2)),
        clients=clients,
        workers=workers,
        rounds=max(1, pick((3, 6, 12)) // workers),
        waits=pick((1.0, 1.0, 0.5)),
        patience=pick((0.0, 0.3, 1.0)),
        downgrades=pick((0.0, 0.0, 0.5)),
        uses_store=random.random() < 0.3,
        is_deaf=pick((True, False)),
        end=END,
        ceiling=pick((1, 2, 2, 5)),
        crowd=pick((1, 16)),
        first_epoch=pick((0, 0, 2**28)),
        links=[(pick((0.1, 1.0, 1.0, 10.0)), pick(lags)) for _ in range(clients)],
        split=pick((0.0, 0.3, 1.0)),
        hesitation=pick((0.0, 0.05, 0.3)),
        pause=pick((1.0, 10.0, 100.0)),
        doubt=pick((0.0, 0.0, 0.3)),
        distance=pick((0.1, 1.0, 8.0, 30.0)),
        losses=pick((0.0, 0.0, 0.1, 0.3)),
        doubles=pick((0.0, 0.0, 0.5)),
        faults=_faults(random, kinds, moments, pick((0, 1, 2, 4, 8)), pick((6, 12, 30))),
        legacy=pick((0, 0, 1)),
        shares=pick((False, False, True)),
    )


def _faults(random: Random, kinds: Sequence[str], moments: Sequence[str], number: int, latest: int) -> Sequence[Fault]:
    """``latest``: the count at which the last one may strike; there are many more steps than anything else."""
    faults = []
    for _ in range(number):
        moment = random.choice(moments)
        nth = random.randint(1, latest * 10 if moment == "step" else latest)
        faults.append(Fault(random.choice(kinds), moment, nth, random.choice((0, 0, 1, 10))))
    return faults


# --- themes -----------------------------------------------------------------------------------------------------


def _rolls(random: Random) -> dict[str, Any]:
    """Short epochs, and everybody in everybody's way; hardly any faults."""
    clients = random.choice((2, 3))
    return {
        "clients": clients,
        "workers": random.choice((3, 4)),
        "rounds": 3,
        "locks": 1,
        "ceiling": random.choice((1, 2, 2, 3)),
        "uses_store": False,
        "links": [(1.0, 0.0)] * clients,
        "split": 1.0,
        "hesitation": 0.0,
        "faults": _faults(random, FAULTS, _REQUESTS, random.choice((0, 0, 1)), 10),
    }


def _pairs(random: Random) -> dict[str, Any]:
    """Two in turns, who remember each other's last visit; one kind of trouble with one kind of request."""
    kinds = ("cut", "expire", "vanish", "interrupt", "delete_contender", "delete_contender", "delete_namespace")
    return {
        "clients": 2,
        "workers": 2,
        "rounds": 5,
        "locks": 1,
        "ceiling": 5,
        "uses_store": False,
        "links": [(1.0, random.choice((0.0, 0.0, 10.0)))] * 2,
        "split": 1.0,
        "faults": _faults(random, [random.choice(kinds)], [random.choice(("create", *_REQUESTS))], 4, 10),
    }


def _turns(random: Random) -> dict[str, Any]:
    """Some who come back again and again, with long epochs."""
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


def _anew(random: Random) -> dict[str, Any]:
    """Somebody deletes what is in use, and it is made again, with the same names and numbers."""
    kinds = [random.choice(_REMOVED[1:]), random.choice((*_APART, *_STILL, "delete_namespace"))]
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 3,
        "locks": 1,
        "ceiling": 5,
        "first_epoch": 0,
        "links": [(random.choice((0.1, 1.0)), random.choice((0.0, 0.0, 10.0))) for _ in range(3)],
        "faults": _faults(random, kinds, ["grant", random.choice(_REQUESTS)], random.choice((1, 2, 3)), 8),
    }


def _tidied(random: Random) -> dict[str, Any]:
    """Somebody removes locks that nobody is in, again and again, while others come and go."""
    workers = random.choice((1, 2, 3))
    return {
        "clients": workers,
        "workers": workers,
        "rounds": 6 // workers,
        "patience": 0.0,
        "ceiling": random.choice((1, 2, 5)),
        "uses_store": False,
        "links": [(random.choice((0.1, 1.0)), random.choice((0.0, 0.0, 10.0))) for _ in range(workers)],
        "faults": _faults(random, ("tidy", "tidy", random.choice(FAULTS)), ("delete", random.choice(_REQUESTS)), 6, 8),
    }


def _openings(random: Random) -> dict[str, Any]:
    """One client opens two locks at the same moment, again and again, and somebody repairs the namespace."""
    return {
        "clients": 1,
        "workers": 4,
        "rounds": 2,
        "locks": 2,
        "ceiling": 5,
        "uses_store": False,
        "links": [(1.0, 0.0)],
        "split": 1.0,
        "faults": [
            *_faults(random, ["repair_namespace"], _REQUESTS, 3, 8),
            *_faults(random, ["delete_lock"], ["grant"], 2, 6),
        ],
    }


def _sharing(random: Random) -> dict[str, Any]:
    """Clients of very different speeds open locks in shared epochs, while locks are deleted and repaired."""
    trouble = ("freeze", random.choice(("repair_namespace", "delete_namespace", "interrupt", "cut", "delete_lock")))
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 3,
        "shares": True,
        "names": random.choice(("a", "ab")),
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE], [EXCLUSIVE], [semaphore(2)])),
        "patience": 0.0,
        "ceiling": 5,
        "uses_store": False,
        "links": [(random.choice((0.1, 1.0, 10.0)), 0.0) for _ in range(3)],
        "split": 1.0,
        "faults": [
            *_faults(random, ("delete_lock", "delete_lock", "tidy"), ("grant", "delete"), 6, 8),
            *_faults(random, trouble, ["multi"], 3, 12),
        ],
    }


def _handoffs(random: Random) -> dict[str, Any]:
    """A queue of separate clients, in which waiters disappear and holders downgrade."""
    kinds = ("delete_contender", random.choice(("interrupt", "expire", "touch_contender", "touch_contender")))
    return {
        "clients": 4,
        "workers": random.choice((3, 4)),
        "rounds": 2,
        "hesitation": 0.3,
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
    """The namespace is recreated repeatedly, and fast clients reuse the paths that a slow one still refers to."""
    return {
        "clients": 2,
        "workers": random.choice((2, 3, 4)),
        "rounds": 4,
        "locks": 1,
        "kinds": [EXCLUSIVE],
        "waits": 1.0,
        "patience": random.choice((0.5, 1.0)),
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


def _cached(random: Random) -> dict[str, Any]:
    """Readers and writers of one session share its cache, and the session may expire."""
    return {
        "clients": 1,
        "workers": 3,
        "rounds": 3,
        "locks": 1,
        "kinds": [READ, READ, EXCLUSIVE],
        "waits": 0.5,
        "patience": 0.3,
        "hesitation": 0.3,
        "end": 32,
        "ceiling": 30,
        "uses_store": False,
        "faults": _faults(random, ("expire", "vanish"), ["create"], random.choice((0, 3)), 8),
    }


def _overtaken(random: Random) -> dict[str, Any]:
    """A lock is opened, granted and deleted between two requests of a slow client."""
    return {
        "clients": 2,
        "workers": 2,
        "rounds": 1,
        "shares": True,
        "uses_store": False,
        "links": [(0.001, 0.0), (0.04, 0.0)],
        "split": 1.0,
        "hesitation": 0.0,
        "faults": [Fault("delete_lock", "grant", 1, 0)],
    }


def _floors(random: Random) -> dict[str, Any]:
    """Floors are computed again and again, while clients of very different speeds open, roll and lose locks."""
    moments = ("multi", random.choice((*_REQUESTS, "grant", "step")))
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 2,
        "shares": random.choice((True, True, False)),
        "names": random.choice(("a", "ab")),
        "uses_store": False,
        "links": [(random.choice((0.1, 1.0, 10.0)), random.choice((0.0, 0.0, 10.0))) for _ in range(3)],
        "faults": [
            *_faults(random, ["retire"], moments, 6, 8),
            *_faults(random, ("tidy", "freeze", random.choice(FAULTS)), moments, random.choice((0, 2, 4)), 8),
        ],
    }


def _retired(random: Random) -> dict[str, Any]:
    """Holders wake up after their locks and marks are gone.

    The namespace stays: a retired resource accepts another one, whose tokens cannot be compared.
    """
    trouble = random.choice((*_STILL, *_APART, *_STORE, "delete_lock", "repair_namespace"))
    return {
        "clients": 3,
        "workers": 3,
        "rounds": 3,
        "locks": 1,
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE, READ], [READ, EXCLUSIVE, READ], [semaphore(2)])),
        "waits": random.choice((0.0, 0.5, 1.0)),
        "uses_store": True,
        "is_deaf": True,
        "links": [(random.choice((0.1, 1.0)), 0.0)] * 3,
        "faults": [
            *_faults(random, ("oversleep", "oversleep", trouble), (*_USE, "grant"), 4, 6),
            *_faults(random, ("tidy", "delete_lock"), ("delete", "write"), 8, 6),
            *_faults(random, ["retire"], ("delete", "multi", "write"), 10, 8),
        ],
    }


def _zombies(random: Random) -> dict[str, Any]:
    """Holders that lose the lock while they use the store, and go on."""
    return {
        "clients": 2,
        "workers": 2,
        "rounds": 3,
        "locks": 1,
        "kinds": random.choice(([EXCLUSIVE], [EXCLUSIVE], [EXCLUSIVE, READ])),
        "uses_store": True,
        "is_deaf": True,
        "links": [(random.choice((0.1, 1.0)), 0.0)] * 2,
        "faults": _faults(random, ("oversleep", random.choice((*_STILL, *_APART, *_STORE))), _USE, 3, 10),
    }
