"""The commands ``zkfence epoch raise``, ``zkfence namespace adopt`` and ``zkfence namespace id``."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any, Final, NoReturn

import typer

from zkfence_receivers.words import Token

from .._admin._repair import Remaining, Repair, plan, read_namespace_id, repair
from .._config._settings import Config
from ._options import DryRun, Json, Yes, read_duration, read_token
from ._output import Output, confirm, refuse
from ._progress import progress
from ._zookeeper import with_config, zookeeper

_SHOWN: Final = 10  # locks in text output
_REMAINING = 3

RAISE_HELP: Final = """\
Raise the tokens of all locks above TOKEN.

Use this after ZooKeeper was restored from a backup (TokenRegressed). It never lowers a token or breaks a lock. Free
locks are raised immediately. For held locks it waits in the queue, and then lists those that remain. It is safe to
repeat, and to run while workers are active.

Exit status: 0 if all locks were raised; 1 on failure; 2 for invalid arguments; 3 if some locks remain.
"""
ADOPT_HELP: Final = """\
Give a rebuilt ensemble the namespace id of a lost one.

This fixes WrongNamespace, and raises tokens above TOKEN like `zkfence epoch raise`, with the same exit statuses.

Use it ONLY if the old ensemble is permanently down and its workers are stopped. Two running ensembles with the same id
grant each lock twice, and stores cannot distinguish them. If a worker is just connected to the wrong ensemble, fix its
configuration instead.

Run it before starting the workers: resources first claimed under the new ensemble's original id reject them afterwards.
"""

epoch: Final = typer.Typer(no_args_is_help=True, help="Repair tokens after a ZooKeeper restore.")
namespace: Final = typer.Typer(no_args_is_help=True, help="Show the namespace id, or recover a lost ensemble's.")


Above = Annotated[
    Token, typer.Option("--above", metavar="TOKEN", parser=read_token, help="Highest token that any store has seen.")
]
Wait = Annotated[
    float, typer.Option("--wait", parser=read_duration, metavar="DURATION", help="Total time to wait for held locks.")
]
Force = Annotated[bool, typer.Option("--force", help="Proceed even if the safety checks fail.")]
Id = Annotated[str, typer.Option("--id", metavar="ID", help="Id of the lost namespace, from the WrongNamespace error.")]


@epoch.command("raise", help=RAISE_HELP)
@with_config
def raise_epoch(
    above: Above,
    config: Config,
    wait: Wait = 30.0,
    dry_run: DryRun = False,
    yes: Yes = False,
    force: Force = False,
    as_json: Json = False,
) -> None:
    _Command(above, config, None, as_json).run(wait=wait, dry_run=dry_run, yes=yes, force=force)


@namespace.command("adopt", help=ADOPT_HELP)
@with_config
def adopt_namespace(
    namespace_id: Id,
    above: Above,
    config: Config,
    wait: Wait = 30.0,
    dry_run: DryRun = False,
    yes: Yes = False,
    force: Force = False,
    as_json: Json = False,
) -> None:
    _Command(above, config, namespace_id, as_json).run(wait=wait, dry_run=dry_run, yes=yes, force=force)


@namespace.command("id")
@with_config
def show_id(config: Config) -> None:
    """Print the namespace's id, which stamps and marks contain. Exit with 1 if the namespace does not exist."""
    with zookeeper(config) as client:
        found = read_namespace_id(client, config.namespace)
    if found is None:
        refuse(f"Namespace {config.namespace} does not exist. Check --namespace, or acquire any lock to create it.")
    typer.echo(found)


class _Command:
    """One repair: shows the plan, prompts for confirmation, applies the plan and reports the result."""

    def __init__(self, above: Token, config: Config, namespace_id: str | None, as_json: bool) -> None:
        self._above = above
        self._config = config
        self._wishes: dict[str, Any] = {"namespace": config.namespace, "namespace_id": namespace_id}
        self._output = Output(as_json)
        self._tell = self._output.tell

    def run(self, *, wait: float, dry_run: bool, yes: bool, force: bool) -> None:
        with zookeeper(self._config) as client:
            with progress("reading locks") as told:
                planned = plan(client, self._above, on_progress=told, **self._wishes)
            self._explain(planned)
            if dry_run:
                self._end(planned, dry_run=True)
            if planned.objections and not force:
                refuse("This looks like a mistake. No changes were made. Pass --force to proceed anyway.")
            confirm(yes)
            with progress("raising locks") as told:
                options = {"wait": wait, "force": force, **self._wishes}
                done = repair(client, self._above, on_waiting=self._tell_waiting, on_progress=told, **options)
        self._end(done, dry_run=False)

    def _explain(self, planned: Repair) -> None:
        self._tell(f"ZooKeeper {self._config.hosts}, namespace {planned.namespace}")
        if planned.former_id is None:
            self._tell(f"  id         the namespace will be created with id {planned.namespace_id}")
        elif planned.former_id == planned.namespace_id:
            self._tell(f"  id         {planned.namespace_id}")
        else:
            self._tell(f"  id         {planned.former_id}  ->  {planned.namespace_id}")
            self._tell("             The old ensemble must be permanently down and its workers stopped. Two running")
            self._tell("             ensembles with the same id grant each lock twice.")
            self._tell(f"             Resources first claimed under {planned.former_id} will reject new claims.")
        self._tell(f"  last epoch {planned.former_epoch or 0}  ->  {planned.epoch}")
        self._tell(f"  locks      {planned.locks}, of which {planned.retired} can be raised immediately,")
        self._tell(f"             {len(planned.remaining)} in use, to be raised when they are free")
        self._name(planned.remaining)
        for objection in planned.objections:
            self._tell(f"  MISTAKE?   {objection}")

    def _tell_waiting(self, busy: Remaining) -> None:
        self._tell(f"  waiting for lock {busy.lock_name!r}: {busy.why}")

    def _end(self, repair: Repair, *, dry_run: bool) -> NoReturn:
        self._output.put(asdict(repair) | {"above": str(repair.above), "dry_run": dry_run})
        if dry_run:
            self._tell("Dry run. No changes were made.")
            raise typer.Exit
        if not repair.remaining:
            self._tell(f"Done: all new tokens are above {repair.above.dotted}; {repair.retired} locks were raised.")
            raise typer.Exit
        self._tell(
            f"{repair.retired} locks were raised, {len(repair.remaining)} remain below: their next tokens may be "
            "rejected. Run this again when they are free:"
        )
        self._name(repair.remaining)
        raise typer.Exit(_REMAINING)

    def _name(self, remaining: tuple[Remaining, ...]) -> None:
        for each in remaining[:_SHOWN]:
            self._tell(f"             {each.lock_name!r}: {each.why} ({each.path})")
        if len(remaining) > _SHOWN:
            self._tell(f"             … and {len(remaining) - _SHOWN} more; --json lists all")
