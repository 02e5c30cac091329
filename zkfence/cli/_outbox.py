"""``zkfence outbox``: ``show``, ``retry`` and ``skip``."""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from typing import Annotated, Any, Final, cast

import typer

from zkfence_receivers import Outbox, OutboxStatus

from .._config._settings import Config
from .._locks._lock import FencedLock
from ._options import Json
from ._output import Output, fail, format_duration
from ._stores import StoreAdapter, exit_on_error, with_store
from ._zookeeper import with_config, zookeeper

_KEYS: Final = typer.Argument(metavar="KEY...", help="Keys of failed entries, as printed by `show`.")
Limit = Annotated[int, typer.Option("--limit", min=0, max=10_000, help="Number of failed entries to list.")]
All = Annotated[bool, typer.Option("--all", help="Requeue all failed entries.")]
Stopped = Annotated[
    bool, typer.Option("--relays-stopped", help="Take the relays' lock, and also skip entries that are due.")
]


def show(store: StoreAdapter, limit: Limit = 20, as_json: Json = False) -> None:
    """Show the backlog, the failed entries with dead letters first, and the number of permanent failures.

    Bodies are never shown.

    Exit status: 0 on success, even with dead letters, 1 if the outbox cannot be read, 2 for invalid arguments.
    """
    output = Output(as_json)
    with _opened(store, read_only=True) as (box, where):
        status = box.status(limit=limit)
        output.echo(f"outbox    in {where}")
        _show_backlog(output, status, limit)
        permanent_failures = box.count_permanent_failures()  # last, because it reads the whole table
    output.echo(f"Permanent failures, which block nothing and are not retried: {permanent_failures:,}")
    output.print_json({"where": where, **asdict(status), "permanent_failures": permanent_failures})


def _show_backlog(output: Output, status: OutboxStatus, limit: int) -> None:
    oldest = f", the oldest for {format_duration(status.oldest_age)}" if status.waiting else ""
    output.echo(f"waiting   {status.waiting:,}{oldest}")
    output.echo(f"failed    {status.failed:,}, of which dead letters: {status.dead_letters:,}")
    for each in status.failures:
        when = f"in {format_duration(each.retry_in)}" if each.retry_in else "due now"
        state = "dead letter" if each.retry_in is None else f"next retry {when}"
        output.echo(f"{each.key}  {each.resource!r}")
        output.echo(f"  {state}; attempts: {each.tries}; waiting behind it: {each.behind:,}")
        output.echo(f"  error: {each.error}")
    if status.failed > limit:
        output.echo(f"Not listed: {status.failed - limit:,}. Increase --limit to see them.")


def retry(store: StoreAdapter, keys: Annotated[list[str] | None, _KEYS] = None, every: All = False) -> None:
    """Requeue failed entries, and reset their attempt counts.

    The destination may have forgotten an old entry's idempotency key, so first check that it has not received it.

    Exit status: 0 on success, 1 if a key is not a failed entry's or the change fails, 2 for invalid arguments.
    """
    if bool(keys) == every:
        raise typer.BadParameter("pass either the keys of failed entries or --all")
    with _opened(store) as (box, _):
        count = sum(box.retry(each.key) for each in box._table.require_failed(keys)) if keys else box.retry()
    reminder = " A destination that has forgotten an entry's idempotency key may apply it twice." if count else ""
    typer.echo(f"Entries requeued: {count:,}.{reminder}")


@partial(with_config, only_if="relays_stopped")
def skip(
    store: StoreAdapter, keys: Annotated[list[str], _KEYS], config: Config | None, relays_stopped: Stopped = False
) -> None:
    """Give up on failed entries, so that those behind them are sent. Their rows remain, marked as skipped.

    It changes nothing if a key is not a failed entry's, or if an attempt may be running or is about to start. In that
    case, stop all relays and add --relays-stopped, which needs their ZooKeeper settings.

    Exit status: 0 on success, 1 if the skip is refused or fails, 2 for invalid arguments.
    """
    with _opened(store) as (box, _):
        if config is None or not (name := box._relay_lock()):
            box.skip(*keys)
        else:
            with zookeeper(config) as client:
                if (grant := FencedLock(client, name).try_acquire()) is None:
                    fail(
                        f"a relay holds the lock {name!r}. Nothing was changed. Stop all relays, and repeat this. "
                        "One that was killed keeps the lock until its session expires"
                    )
                with grant:
                    box.skip(*keys, grant=grant)
    typer.echo(f"Entries skipped: {len({key.lower() for key in keys}):,}. The relay now sends those behind them.")


@contextmanager
def _opened(store: StoreAdapter, *, read_only: bool = False) -> Iterator[tuple[Outbox, str]]:
    if store.kind not in ("postgres", "mysql", "sqlite"):
        raise typer.BadParameter("only PostgreSQL, MariaDB, MySQL and SQLite databases have an outbox")
    with store.open_read_only() if read_only else store.open(unchecked=True) as (receiver, where):
        yield Outbox(cast(Any, receiver)), where


outbox: Final = typer.Typer(no_args_is_help=True, help="Inspect an outbox, and retry or skip its failed entries.")
for _name, _command, _rest in ("show", show, ""), ("retry", retry, " --all"), ("skip", skip, " KEY"):
    _help = f"{inspect.getdoc(_command)}\n\n\b\nExample:\n  zkfence outbox {_name} postgresql://db.example/shop{_rest}"
    outbox.command(_name, help=_help)(exit_on_error()(with_store(_command)))
