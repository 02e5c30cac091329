"""Does a server keep what it acknowledges? Its settings, which of them are refused, and what a receiver asks of it."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from .._shared._durations import Duration, seconds
from ..words import UnsafeStore, UnverifiedStore
from ._errors import may_not_ask
from ._wire import Ask, Steps, pack

Durability = Literal["verified", "unverified", "asserted"]
Info = Mapping[str, str]

# What an acknowledged mark needs to survive a crash of the machine, and what is lost otherwise.
_REQUIRED: Final = {
    "appendonly": ("yes", "marks are lost when the server stops"),
    "appendfsync": (
        "always",
        "a power loss can erase recently acknowledged marks",
    ),
    "no-appendfsync-on-rewrite": ("no", "writes are not synced while the append-only file is rewritten"),
    "maxmemory-policy": ("noeviction", "marks can be evicted under memory pressure, which admits stale writers"),
}
_HARMLESS: Final = "volatile-"  # policies that evict only what expires, which no mark does
_PATTERNS: Final = (b"*append*", b"maxmemory-policy")
_LARGEST: Final = "proto-max-bulk-len"
_OLDEST: Final = (6, 2)
_PAUSE: Final = 0.1  # seconds between two looks whether the first append-only file is made …
LOOKS: Final = 50  # … and how many there are: a new server's is done in a second
_KNOW_BETTER: Final = 'To skip this check, pass durability="asserted" (?durability=asserted in a store URL)'


@dataclass(slots=True)
class DurabilityOptions:
    """What a receiver asks of its servers, and what it has found out about all of them.

    ``replicas``: how many must have what was changed. ``replicas_timeout``: for how many seconds to wait for them.
    """

    durability: Durability
    replicas: int = 0
    replicas_timeout: float = 1.0
    warned: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, durability: str, replicas: int, replicas_timeout: Duration) -> DurabilityOptions:
        """From a receiver's arguments; raises ValueError and TypeError."""
        if durability not in ("verify", "asserted"):
            raise ValueError(f"durability must be 'verify' or 'asserted', got {durability!r}")
        if type(replicas) is not int or replicas < 0:
            raise ValueError(f"replicas must be a non-negative integer, got {replicas!r}")
        replicas_timeout = seconds(replicas_timeout, "replicas_timeout")
        if not replicas_timeout > 0:
            raise ValueError(f"replicas_timeout must be positive, got {replicas_timeout!r}")
        return cls("asserted" if durability == "asserted" else "unverified", replicas, replicas_timeout)

    def warn_once(self, message: str) -> None:
        if message not in self.warned:
            self.warned.add(message)
            warnings.warn(message, UnverifiedStore, stacklevel=2)


def check_durability(resource: str, info: Info, options: DurabilityOptions) -> Steps[None]:
    """Look at the server's settings, and put into ``options`` what is known of them.

    Raises `UnsafeStore` where one is known to be wrong; warns where one cannot be found out, and about replicas that
    are not waited for.
    """
    findings = yield from ask_settings(info)
    if findings.problems:
        problems = "; ".join(findings.problems)
        raise UnsafeStore(
            resource,
            f"this Redis server is not safe for fencing, so the request was not sent: {problems}. " + _KNOW_BETTER,
        )
    options.durability = "unverified" if findings.unknown else "verified"
    if findings.unknown:
        options.warn_once(
            f"cannot read {', '.join(findings.unknown)} from this Redis server, so its durability is "
            f"unverified. {_KNOW_BETTER}"
        )
    if risk := failover_risk(info, options.replicas):
        options.warn_once(risk)


def failover_risk(info: Info, awaited: int = 0) -> str | None:
    """A warning if a failover can promote a replica that is not among the ``awaited`` ones."""
    connected = int(info.get("connected_slaves", "0"))
    if connected <= awaited:
        return None
    return (
        "this Redis master has replicas: a failover, even a planned one, can lose acknowledged writes and admit stale "
        f"ones unless every writer waits for all replicas. Set replicas={connected} on the receiver or in the URL"
    )


class Findings:
    """``problems``: sentences on what is known to be wrong. ``unknown``: settings that could not be read."""

    def __init__(self, settings: Mapping[str, str], info: Info) -> None:
        self.problems = [
            f"{name} is {settings[name]!r}: {loss}. Run CONFIG SET {name} {value}, "
            f"and add `{name} {value}` to redis.conf"
            for name, (value, loss) in _REQUIRED.items()
            if settings.get(name, value) != value and not settings[name].startswith(_HARMLESS)
        ]
        self.unknown = [name for name in _REQUIRED if name not in settings]
        if info.get("redis_mode") == "sentinel":
            self.problems = ["it is a Sentinel: use Sentinel(…).master_for(…), or ?sentinel=NAME in the store URL"]
        elif "role" not in info:
            self.unknown.append("role")
        elif info["role"] != "master":
            self.problems.append(f"it is a replica (its role is {info['role']}): connect to the master")
        if (found := version(info)) and found < _OLDEST:
            self.problems.append(f"its version is {info['redis_version']}: 6.2 or newer is required")
        if _makes_first_file(info):
            self.problems.append(
                "its append-only file is still being created, or rewritten for the first time: wait "
                "until INFO persistence shows aof_rewrite_in_progress:0"
            )


def _makes_first_file(info: Info) -> bool:
    """Whether a server may be making its first append-only file. Nothing of it counts before it is whole: a crash loses
    everything. (INFO does not show it where the file was switched off and on again.)"""
    making = "1" in (info.get("aof_rewrite_in_progress"), info.get("aof_rewrite_scheduled"))
    return making and info.get("aof_base_size") == "0"


def version(info: Info) -> tuple[int, ...]:
    """The server's version, Redis's where it is another kind; empty where it is unknown."""
    parts = info.get("redis_version", "").split(".")[:2]
    return tuple(int(part) for part in parts) if all(part.isdigit() for part in parts) else ()


def ask_info(*, pause: float = 0.0) -> Steps[Info]:
    """What INFO says; empty where it may not be asked. ``pause``: seconds to wait before."""
    [answer] = yield Ask(pack(b"INFO"), pause=pause)
    if isinstance(answer, Exception):
        if may_not_ask(answer):  # forbidden or renamed, as managed services do
            return {}
        raise answer
    return dict(line.split(":", 1) for line in _text(answer).splitlines() if ":" in line)


def ask_settings(info: Info) -> Steps[Findings]:
    """What is to be said of the server's settings. ``info``: what `ask_info` has found."""
    for _ in range(LOOKS):
        if not _makes_first_file(info):
            break
        info = yield from ask_info(pause=_PAUSE)
    settings: dict[str, str] = {}
    # INFO shows two of them even where CONFIG is forbidden.
    if "aof_enabled" in info:
        settings["appendonly"] = "yes" if info["aof_enabled"] == "1" else "no"
    if "maxmemory_policy" in info:
        settings["maxmemory-policy"] = info["maxmemory_policy"]
    questions = b"".join(pack(b"CONFIG", b"GET", pattern) for pattern in _PATTERNS)
    for answer in (yield Ask(questions, len(_PATTERNS))):
        settings |= _config(answer)
    return Findings(settings, info)


def ask_largest_value(default: int) -> Steps[int]:
    """How many bytes a value may have; ``default`` where it may not be asked."""
    [answer] = yield Ask(pack(b"CONFIG", b"GET", _LARGEST.encode()))
    return int(_config(answer).get(_LARGEST, default))


def _config(answer: object) -> dict[str, str]:
    if isinstance(answer, Exception):
        if may_not_ask(answer):  # forbidden or renamed, as managed services do
            return {}
        raise answer
    if isinstance(answer, dict):  # RESP3
        return {_text(name): _text(value) for name, value in answer.items()}
    assert isinstance(answer, list)
    return {_text(name): _text(value) for name, value in zip(answer[::2], answer[1::2], strict=True)}


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
