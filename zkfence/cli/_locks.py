"""The commands ``zkfence locks …``: for people on call."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from typing import Annotated, Any, Final

import typer
from rich.console import Console
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.text import Text

from zkfence_receivers.words import Token

from .._admin import (
    LockInUse,
    Overview,
    Tidied,
    break_lock,
    find_idle,
    held_since,
    holder_with,
    line_of,
    overview,
    tidy,
)
from .._config import Config
from .._contender import Contender
from ._options import DryRun, Json, Yes, check_expected, read_duration, read_token
from ._output import Output, confirm
from ._table import Column, screen_size, table
from ._zookeeper import with_config, zookeeper

_NOBODY: Final = 3
_REFUSED_IN_PART: Final = 3
_PAUSE: Final = 2.0  # seconds between two looks, at least …
_REST: Final = 4  # … and so many times as long as one takes: it asks ZooKeeper of each lock
_FRAME: Final = 5  # lines of a screen that show no lock
_SHOWN: Final = 5  # names that are told one by one

locks: Final = typer.Typer(no_args_is_help=True, help="Who has which lock; take one away; remove unused names.")


def read_span(text: str) -> float:
    """A unit is required: ``--idle 30`` is more likely to mean days than seconds."""
    if not text.rstrip()[-1:].isalpha():
        raise typer.BadParameter("the duration needs a unit, as in 90s, 1h30m, 30d or 8w")
    return read_duration(text)


Lock = Annotated[str, typer.Argument(metavar="LOCK", help="The lock's name, as the workers have it.")]
Pattern = Annotated[
    str, typer.Argument(metavar="PATTERN", show_default=False, help="Only names like this: 'report-*'.")
]
Watch = Annotated[bool, typer.Option("--watch", help="Look again and again, until Ctrl-C.")]
Expect = Annotated[
    Token | None,
    typer.Option(
        "--expect",
        metavar="TOKEN",
        parser=read_token,
        show_default=False,
        help="The holder's token, as `locks show` tells it.  [required]",
    ),
]
Idle = Annotated[
    float,
    typer.Option("--idle", metavar="TIME", parser=read_span, help="Only what was not used for so long: 12h, 30d, 8w."),
]


# --- looking ----------------------------------------------------------------------------------------------------


@locks.command("list")
@with_config
def list_locks(
    config: Config,
    pattern: Pattern = "*",
    watch: Watch = False,
    as_json: Json = False,
) -> None:
    """Show who holds which lock, and how many wait for it.

    First comes the lock that most others wait for, then what is held for longest. A terminal gets as many as fit on the
    screen, a pipe all.

    Exit status: 0; 1 if it has failed; 2 for wrong arguments.
    """
    if watch and as_json:
        raise typer.BadParameter("--watch is for people: without it, --json prints one object")
    with zookeeper(config) as client:
        if watch:
            _watch(lambda: overview(client, pattern=pattern))
            return
        found = overview(client, pattern=pattern)
    Output(as_json).put(asdict(found) | {"in_use": [_lock_as_json(each) for each in found.in_use]})
    if not as_json:
        typer.echo(_overview(found))


def _watch(look: Callable[[], Overview]) -> None:
    with suppress(KeyboardInterrupt), Live(auto_refresh=False) as screen:
        while True:
            began = time.monotonic()
            screen.update(Text(_overview(look()), no_wrap=True), refresh=True)
            time.sleep(max(_PAUSE, _REST * (time.monotonic() - began)))


@locks.command()
@with_config
def show(
    lock: Lock,
    config: Config,
    as_json: Json = False,
) -> None:
    """Show everybody who holds a lock or waits for it, in the order in which they are served.

    Exit status: 0; 1 if it has failed; 2 for wrong arguments; 3 if there is nobody.
    """
    output = Output(as_json)
    with zookeeper(config) as client:
        line = line_of(client, lock)
    output.put({"lock_name": lock, "contenders": [_as_json(each) for each in line]})
    if not line:
        output.tell(f"Nobody holds lock {lock!r} of {config.namespace}, or waits for it.")
        raise typer.Exit(_NOBODY)
    if as_json:
        return
    width, _ = screen_size()
    typer.echo("\n".join(table(_HEADS_OF_LINE, [_row_of_line(each) for each in line], width)))


# --- taking away ------------------------------------------------------------------------------------------------


@locks.command("break")
@with_config
def break_(
    lock: Lock,
    *,
    expect: Expect = None,
    config: Config,
    dry_run: DryRun = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Take a lock away from its holder, so that the next one in line gets it.

    With --expect, nobody else can be hit: if the lock has another holder by now, nothing is done. The holder is told,
    if it is awake. If it is not, the store refuses what it still writes, once the next holder has claimed the data.

    Exit status: 0; 1 if it was refused or has failed; 2 for wrong arguments.
    """
    expect = check_expected(expect, f"`zkfence locks show {shlex.quote(lock)}` tells the holder's token")
    output = Output(as_json)
    with zookeeper(config) as client:
        line = line_of(client, lock)
        holder = holder_with(line, lock, expect)
        waiting = [each for each in line if not each.holds]
        output.tell(f"lock     {lock!r} of {config.namespace}")
        output.tell(f"holder   {holder.described}, for {_held_for(holder)}: is told that it has lost the lock")
        output.tell(f"next     {waiting[0].described}" if waiting else "next     nobody waits")
        output.tell(
            "If it is paused, it can still write until the next holder has claimed the data: end it if you can."
        )
        if not dry_run:
            confirm(yes)
            break_lock(client, lock, expect)
    output.put({"lock_name": lock, "holder": _as_json(holder), "waiting": len(waiting), "dry_run": dry_run})
    output.tell("Nothing was done: --dry-run" if dry_run else "Done: it holds the lock no more.")


@locks.command("tidy")
@with_config
def tidy_(
    idle: Idle,
    config: Config,
    pattern: Pattern = "*",
    dry_run: DryRun = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Remove the names of locks that nobody has used for a time.

    Workers may go on meanwhile: a name that is used again comes back, with higher tokens. That uses up one of the
    namespace's 4 billion epochs, as each new name does; so leave names alone that come back every day.

    Exit status: 0; 1 if it was refused or has failed; 2 for wrong arguments; 3 if ZooKeeper refuses some of them.
    """
    output = Output(as_json)
    with zookeeper(config) as client:
        with _progress("reading") as told:
            found = find_idle(client, idle, pattern=pattern, on_progress=told)
        output.tell(f"names    {found.names:,} in {config.namespace}")
        output.tell(f"idle     {len(found.lock_names):,}{_some(found.lock_names)}")
        if found.undated:
            output.tell(
                f"unknown  {len(found.undated):,}, free since a time that ZooKeeper cannot tell: left for a later run"
            )
        done = Tidied(0, {})
        if not dry_run:
            if found.lock_names:
                confirm(yes)
            with _progress("removing") as told:
                done = tidy(client, found, on_progress=told)
    refused = {name: str(error) for name, error in done.refused.items()}
    output.put(
        {"names": found.names, "idle": found.lock_names, "undated": len(found.undated), "removed": done.removed,
         "refused": refused, "dry_run": dry_run}
    )  # fmt: skip
    if dry_run:
        output.tell("Nothing was done: --dry-run")
        return
    output.tell(f"Done, names removed: {done.removed:,}")
    for name, why in refused.items():
        output.tell(f"  {name!r} stays: {why}")
    if refused:
        raise typer.Exit(_REFUSED_IN_PART)


@contextmanager
def _progress(what: str) -> Iterator[Callable[[int, int], None]]:
    """A bar on a terminal, and nothing elsewhere."""
    console = Console(stderr=True)
    columns = (TextColumn(f"{what} locks"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task(what, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def _some(names: Sequence[str]) -> str:
    shown = ", ".join(map(repr, names[:_SHOWN]))
    more = " … (--json names them all)" if len(names) > _SHOWN else ""
    return f": {shown}{more}" if names else ""


# --- how it looks -----------------------------------------------------------------------------------------------


_HEADS: Final = (
    Column("LOCK", least=30),
    Column("WAITING", is_number=True),
    Column("HELD FOR", is_number=True),
    Column("TOKEN"),
    Column("PROCESS", least=20),
    Column("INFO", least=1),
)
_HEADS_OF_LINE: Final = (Column(""), _HEADS[3], Column("FOR", is_number=True), _HEADS[4], _HEADS[5])


def _overview(found: Overview) -> str:
    width, height = screen_size()
    shown = found.in_use if height is None else found.in_use[: max(1, height - _FRAME)]
    lines = table(_HEADS, [_row(lock) for lock in shown], width) if shown else []
    said = [f"names: {found.names:,}, in use: {len(found.in_use):,}"]
    if len(shown) < len(found.in_use):
        said.append(f"not shown: {len(found.in_use) - len(shown):,} (a pattern chooses, a pipe gets all)")
    if found.denied:
        said.append(f"not to be read with these credentials: {found.denied:,} (--zk-auth)")
    if not found.names:
        said.append("are hosts, chroot and --namespace those of the workers?")
    return "\n".join([*lines, "; ".join(said)])


def _row(lock: LockInUse) -> Sequence[str]:
    first = min(lock.holders, key=held_since, default=None)
    if first is None:
        return lock.lock_name, str(lock.waiting), "", "", "changes at this moment", ""
    more = f" and {len(lock.holders) - 1} more" if len(lock.holders) > 1 else ""
    return lock.lock_name, str(lock.waiting), _held_for(first), _token(first), _process(first) + more, first.info


def _row_of_line(contender: Contender) -> Sequence[str]:
    state = ("holds" if contender.holds else "waits") + (", reads" if contender.mode == "read" else "")
    span = _held_for(contender) if contender.holds else _span(time.time() - contender.since)
    return state, _token(contender), span, _process(contender), contender.info


def _token(contender: Contender) -> str:
    return contender.token.dotted if contender.token else ""


def _process(contender: Contender) -> str:
    return f"{contender.pid} on {contender.host}"


def _held_for(holder: Contender) -> str:
    """One that has not written it down yet has held for no longer than it has contended."""
    return ("<" if holder.held_since is None else "") + _span(time.time() - held_since(holder))


def _span(seconds: float) -> str:
    """In the two largest units that it has."""
    minutes, hours, days = (int(seconds // size) for size in (60, 3600, 86400))
    if days > 0:
        return f"{days}d {hours % 24}h"
    if hours > 0:
        return f"{hours}h {minutes % 60}m"
    return f"{minutes}m {int(seconds) % 60}s" if minutes > 0 else f"{max(0, int(seconds))}s"


def _lock_as_json(lock: LockInUse) -> dict[str, Any]:
    return asdict(lock) | {"holders": [_as_json(each) for each in lock.holders]}


def _as_json(contender: Contender) -> dict[str, Any]:
    token = contender.token
    return asdict(contender) | {"token": token and str(token), "dotted": token and token.dotted}
