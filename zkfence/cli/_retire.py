"""``zkfence receiver retire``: replaces the marks of finished locks with a floor."""

from dataclasses import asdict
from typing import Annotated

import typer

from zkfence_receivers.words import MAX_TOKEN, InvalidName

from .._admin import _retire
from .._config._settings import Config
from ._options import DryRun, Json
from ._output import Output
from ._progress import progress
from ._stores import StoreAdapter
from ._zookeeper import with_config, zookeeper

LockPrefix = Annotated[str, typer.Argument(metavar="PREFIX", help="Start of the lock names, such as order-.")]
AllUpgraded = Annotated[
    bool,
    typer.Option(
        "--all-upgraded",
        help="Confirm that every client of the store checks floors. Redis requires it: older ones accept stale writes.",
    ),
]
Close = Annotated[
    bool, typer.Option("--close", help="Permanently reject all tokens of this exhausted namespace, to replace it.")
]
Force = Annotated[
    bool, typer.Option("--force", help="Confirm that another namespace with this prefix guards different resources.")
]


@with_config
def retire(
    store: StoreAdapter,
    lock_prefix: LockPrefix,
    config: Config,
    all_upgraded: AllUpgraded = False,
    close: Close = False,
    force: Force = False,
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Delete the obsolete marks of locks whose names start with PREFIX. Stale writers are still rejected.

    The command first stores a floor for PREFIX: the lowest token that a current or future holder of those locks can
    have. The command then deletes each mark that belongs to one of those locks and is below the floor, unless its
    resource still has data. This is safe because a resource without a mark rejects any token of those locks that is
    below the floor.

    You can interrupt the command, repeat it, and run it while workers are active. It supports PostgreSQL, MySQL, SQLite
    and Redis (but not Redis Cluster).

    Exit status: 0 on success, even with a warning; 1 if a safety check or a request fails; 2 for invalid arguments.
    """
    try:
        _retire.check_prefix(lock_prefix)
    except InvalidName as error:
        raise typer.BadParameter(str(error)) from error
    # Keep the checks for Redis: opening it creates no store, and evicting a floor would let stale writes through.
    unchecked = store.kind != "redis"
    with store.open_read_only() if dry_run else store.open(unchecked=unchecked) as (receiver, where):
        receiver._check_retirement(all_upgraded=all_upgraded or dry_run)  # fail before connecting to ZooKeeper
        with zookeeper(config) as client, progress("reading locks") as update:
            done = _retire.retire(
                client,
                receiver,
                lock_prefix,
                all_upgraded=all_upgraded,
                dry_run=dry_run,
                close=close,
                force=force,
                on_locks=update,
                on_marks=lambda count: update(count, None, "retiring marks"),
            )
    output = Output(as_json)
    output.print_json(asdict(done) | {"floor": str(done.floor), "dry_run": dry_run})
    floor = "closed, permanently," if done.floor == MAX_TOKEN else done.floor.dotted
    output.echo(f"floor    {floor} for locks that start with {lock_prefix!r}, in {where}")
    output.echo(f"marks    {done.retired:,} {'can be retired' if dry_run else 'retired'}")
    if done.warning is not None:
        output.echo(f"WARNING  {done.warning}")
    elif done.oldest_lock is not None:
        advice = _retire.advice_for(client, config.namespace, done.oldest_lock, is_in_use=done.oldest_lock_in_use)
        age = f"{done.oldest_lock_age or 0:.0f} s old"
        output.echo(f"oldest   {age}: lock {done.oldest_lock!r} holds the floor back and {advice}")
    if dry_run:
        output.echo("Dry run. No changes were made.")
