"""The commands ``zkfence epoch raise`` and ``zkfence namespace adopt``."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any, Final, NoReturn

import typer

from zkfence_receivers.words import Token

from .._config import Config
from .._repair import Remaining, Repair, plan, repair
from ._options import DryRun, Json, Yes, read_duration, read_token
from ._output import Output, confirm, refuse
from ._zookeeper import with_config, zookeeper

_SHOWN: Final = 10  # locks that are named one by one
_REMAINING = 3

RAISE_HELP: Final = """\
Let all locks go on above TOKEN, after ZooKeeper was restored from an older copy of its data (TokenRegressed).

Nothing is ever lowered, and nobody's lock is taken away. Locks that nobody uses are raised at once; for those that are
held it waits in line, and names the ones that remain. Run it as often as you like, while workers work.

Exit status: 0 if every lock is raised; 1 if it was refused or has failed; 2 for wrong arguments; 3 if locks remain.
"""
ADOPT_HELP: Final = """\
Let a ZooKeeper that was made anew go on where the lost one was (WrongNamespace): with its id, above TOKEN.

ONLY if the old ensemble is gone for good, and its workers are stopped. Two living ensembles with one id hand out the
same locks twice, and no store can tell them apart. If a worker is merely connected to the wrong ensemble, connect it to
the right one instead.

Otherwise like `zkfence epoch raise`. Best done before the workers start: what they claim under the new ensemble's own
id is refused after the adoption.
"""

epoch: Final = typer.Typer(no_args_is_help=True, help="The epochs of a namespace.")
namespace: Final = typer.Typer(no_args_is_help=True, help="The identity of a namespace.")


Above = Annotated[
    Token, typer.Option("--above", metavar="TOKEN", parser=read_token, help="The largest token that any store knows.")
]
Wait = Annotated[
    float, typer.Option("--wait", parser=read_duration, metavar="DURATION", help="Total time to wait for held locks.")
]
Force = Annotated[bool, typer.Option("--force", help="Do it although it looks like a mistake.")]
Id = Annotated[str, typer.Option("--id", metavar="ID", help="The id of the lost namespace, as the refusal names it.")]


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


class _Command:
    """One repair, from the plan over the question to the report. With ``--json`` only that goes to standard output."""

    def __init__(self, above: Token, config: Config, namespace_id: str | None, as_json: bool) -> None:
        self._above = above
        self._config = config
        self._wishes: dict[str, Any] = {"namespace": config.namespace, "namespace_id": namespace_id}
        self._output = Output(as_json)
        self._tell = self._output.tell

    def run(self, *, wait: float, dry_run: bool, yes: bool, force: bool) -> None:
        with zookeeper(self._config) as client:
            planned = plan(client, self._above, **self._wishes)
            self._explain(planned)
            if dry_run:
                self._end(planned, dry_run=True)
            if planned.objections and not force:
                refuse("This looks like a mistake, and nothing was done. If it is none: --force")
            confirm(yes)
            done = repair(client, self._above, wait=wait, force=force, on_waiting=self._tell_waiting, **self._wishes)
        self._end(done, dry_run=False)

    def _explain(self, planned: Repair) -> None:
        self._tell(f"ZooKeeper {self._config.hosts}, namespace {planned.namespace}")
        if planned.former_id is None:
            self._tell(f"  id         is not there yet, is made with the id {planned.namespace_id}")
        elif planned.former_id == planned.namespace_id:
            self._tell(f"  id         {planned.namespace_id}")
        else:
            self._tell(f"  id         {planned.former_id}  ->  {planned.namespace_id}")
            self._tell("             Is the old ensemble gone for good, and are its workers stopped? Two living")
            self._tell("             ensembles with one id hand out the same locks twice.")
            self._tell(f"             What was first claimed under {planned.former_id} will be refused.")
        self._tell(f"  last epoch {planned.former_epoch or 0}  ->  {planned.epoch}")
        self._tell(f"  locks      {planned.locks}, of them {planned.retired} to be raised at once,")
        self._tell(f"             {len(planned.remaining)} in use, to be raised when they are free")
        self._name(planned.remaining)
        for objection in planned.objections:
            self._tell(f"  MISTAKE?   {objection}")

    def _tell_waiting(self, busy: Remaining) -> None:
        self._tell(f"  waiting for lock {busy.lock_name!r}: {busy.why}")

    def _end(self, repair: Repair, *, dry_run: bool) -> NoReturn:
        self._output.put(asdict(repair) | {"above": str(repair.above), "dry_run": dry_run})
        if dry_run:
            self._tell("Nothing was done: --dry-run")
            raise typer.Exit
        if not repair.remaining:
            self._tell(f"Done: every lock goes on above token {repair.above.dotted}; {repair.retired} were raised.")
            raise typer.Exit
        self._tell(
            f"{repair.retired} locks were raised, {len(repair.remaining)} remain below: their next tokens may be "
            "refused. Run this again when they are free:"
        )
        self._name(repair.remaining)
        raise typer.Exit(_REMAINING)

    def _name(self, remaining: tuple[Remaining, ...]) -> None:
        for each in remaining[:_SHOWN]:
            self._tell(f"             {each.lock_name!r}: {each.why} ({each.path})")
        if len(remaining) > _SHOWN:
            self._tell(f"             … and {len(remaining) - _SHOWN} more; --json names them all")
