"""The commands ``zkfence epoch raise``, ``zkfence namespace adopt`` and ``zkfence namespace id``."""

from dataclasses import asdict
from typing import Annotated, Any, Final, NoReturn

import typer

from zkfence_receivers.words import Token

from .._admin._repair import Remaining, Repair, plan, read_namespace_id, repair
from .._config._settings import Config
from .._connect import Client
from ._options import DryRun, Json, Yes, parse_duration, parse_token
from ._output import Output, confirm, fail
from ._progress import progress
from ._zookeeper import with_config, zookeeper
lazy from ._above_stores import StoreCutoff
lazy from ._stores import exit_on_error, store_at

_MAX_SHOWN: Final = 10  # maximum number of locks listed in text output
_EXIT_REMAINING = 3

epoch: Final = typer.Typer(no_args_is_help=True, help="Repair tokens after a ZooKeeper restore.")
namespace: Final = typer.Typer(no_args_is_help=True, help="Show the namespace id, or recover a lost ensemble's.")


Above = Annotated[
    Token | None,
    typer.Option(
        "--above", metavar="TOKEN", parser=parse_token, help="Highest token plus a margin; see `zkfence docs repair`."
    ),
]
AboveStores = Annotated[
    list[str] | None,
    typer.Option(
        "--above-store",
        metavar="URL",
        help="Find the highest token in this store, and add the margin. Repeat it for every store that workers use.",
    ),
]
Wait = Annotated[
    float, typer.Option("--wait", parser=parse_duration, metavar="DURATION", help="Total time to wait for held locks.")
]
Force = Annotated[bool, typer.Option("--force", help="Proceed even if the safety checks fail.")]
Id = Annotated[str, typer.Option("--id", metavar="ID", help="Id of the lost namespace, from the WrongNamespace error.")]


@epoch.command("raise")
@with_config
def raise_epoch(
    config: Config,
    above: Above = None,
    above_stores: AboveStores = None,
    wait: Wait = 30.0,
    dry_run: DryRun = False,
    yes: Yes = False,
    force: Force = False,
    as_json: Json = False,
) -> None:
    """Make all locks issue tokens above those in the stores (--above-store), above TOKEN, or above both.

    Use this when claims fail with TokenRegressed, because ZooKeeper has lost transactions or was restored from a
    backup. First make sure that its servers agree; see `zkfence docs repair`.

    The command raises each lock, which means moving it to a higher epoch. Free locks are raised immediately. A held
    lock is never taken from its holder: the command waits up to --wait in total for such locks to be released, and then
    lists those that it could not raise. The command never lowers a token, and is safe to run while workers are active.
    To continue an unfinished repair, pass the --above that it printed, because --above-store would start a new one.

    Exit status: 0 if all locks were raised; 1 on failure; 2 for invalid arguments; 3 if some locks were not raised.
    """
    command = _RepairCommand(above, above_stores or [], config, None, as_json)
    command.run(wait=wait, dry_run=dry_run, yes=yes, force=force)


@namespace.command("adopt")
@with_config
def adopt_namespace(
    namespace_id: Id,
    config: Config,
    above: Above = None,
    above_stores: AboveStores = None,
    wait: Wait = 30.0,
    dry_run: DryRun = False,
    yes: Yes = False,
    force: Force = False,
    as_json: Json = False,
) -> None:
    """Give a rebuilt ensemble the namespace id of a lost one.

    This fixes WrongNamespace, and raises tokens like `zkfence epoch raise`, with the same exit statuses.

    Use it ONLY if the old ensemble is permanently down and its workers are stopped. Two running ensembles with the same
    id grant each lock twice, and stores cannot distinguish them. If a worker is merely connected to the wrong ensemble,
    fix its configuration instead.

    Run the command before starting the workers. Otherwise they create the namespace with a new random id, and that id
    is recorded in the mark of every resource that is claimed for the first time. Once this command has replaced that
    id, claims of those resources fail with WrongNamespace until `zkfence receiver retire` removes their marks. Some
    marks cannot be removed; see `zkfence docs repair`.
    """
    command = _RepairCommand(above, above_stores or [], config, namespace_id, as_json)
    command.run(wait=wait, dry_run=dry_run, yes=yes, force=force)


@namespace.command("id")
@with_config
def show_id(config: Config) -> None:
    """Print the namespace's id, which stamps and marks contain. Exit with 1 if the namespace does not exist."""
    with zookeeper(config) as client:
        found = read_namespace_id(client, config.namespace)
    if found is None:
        fail(f"Namespace {config.namespace} does not exist or has no id yet. Check --namespace, or acquire any lock.")
    typer.echo(found)


class _RepairCommand:
    """Shows a repair plan, prompts for confirmation, applies the plan and reports the result."""

    def __init__(
        self, above: Token | None, addresses: list[str], config: Config, namespace_id: str | None, as_json: bool
    ) -> None:
        if above is None and not addresses:
            raise typer.BadParameter("pass --above-store URL for each store, or --above TOKEN")
        self._above = above
        with exit_on_error():
            self._stores = [store_at(address) for address in addresses]
        self._store_fields: dict[str, Any] = {}
        self._config = config
        self._namespace_options: dict[str, Any] = {"namespace": config.namespace, "namespace_id": namespace_id}
        self._output = Output(as_json)
        self._echo = self._output.echo

    def run(self, *, wait: float, dry_run: bool, yes: bool, force: bool) -> None:
        with zookeeper(self._config) as client:
            above = self._choose_cutoff(client)
            with progress("reading locks") as callback:
                planned = plan(client, above, on_progress=callback, **self._namespace_options)
            self._show_plan(planned)
            if dry_run:
                self._finish(planned, dry_run=True)
            if planned.objections and not force:
                fail("This looks like a mistake. No changes were made. Pass --force to proceed anyway.")
            confirm(yes)
            with progress("raising locks") as callback:
                options = {"wait": wait, "force": force, **self._namespace_options}
                done = repair(client, above, on_waiting=self._report_waiting, on_progress=callback, **options)
        self._finish(done, dry_run=False)

    def _choose_cutoff(self, client: Client) -> Token:
        if not self._stores:
            assert self._above is not None
            return self._above
        namespace_id = self._namespace_options["namespace_id"] or read_namespace_id(client, self._config.namespace)
        if namespace_id is None:
            fail(
                f"There is no namespace {self._config.namespace}. No changes were made. If ZooKeeper was rebuilt, run "
                "`zkfence namespace adopt`. Otherwise check the ensemble, chroot and namespace."
            )
        found = StoreCutoff(self._stores, namespace_id, self._output)
        self._store_fields = found.as_json()
        above = max(found.above, self._above or found.above)
        self._echo(f"  cutoff     --above {above.dotted}")
        self._echo("             If the repair does not finish, rerun it with this option instead of --above-store.")
        return above

    def _show_plan(self, planned: Repair) -> None:
        self._echo(f"ZooKeeper {self._config.hosts}, namespace {planned.namespace}")
        if planned.former_id is None:
            self._echo(f"  id         the namespace will be initialized with id {planned.namespace_id}")
        elif planned.former_id == planned.namespace_id:
            self._echo(f"  id         {planned.namespace_id}")
        else:
            self._echo(f"  id         {planned.former_id}  ->  {planned.namespace_id}")
            self._echo("             The old ensemble must be permanently down and its workers stopped. Two running")
            self._echo("             ensembles with the same id grant each lock twice.")
            self._echo(f"             Resources first claimed under {planned.former_id} reject new claims until")
            self._echo("             `zkfence receiver retire` removes their marks; see `zkfence docs repair`.")
        self._echo(f"  last epoch {planned.former_epoch or 0}  ->  {planned.epoch}")
        self._echo(f"  locks      {planned.locks}, of which {planned.retired} can be raised immediately,")
        self._echo(f"             {len(planned.remaining)} in use, to be raised when they are free")
        self._list_remaining(planned.remaining)
        for objection in planned.objections:
            self._echo(f"  MISTAKE?   {objection}")

    def _report_waiting(self, busy: Remaining) -> None:
        self._echo(f"  waiting for lock {busy.lock_name!r}: {busy.why}")

    def _finish(self, repair: Repair, *, dry_run: bool) -> NoReturn:
        self._output.print_json(asdict(repair) | {"above": str(repair.above), "dry_run": dry_run} | self._store_fields)
        if dry_run:
            self._echo("Dry run. No changes were made.")
            raise typer.Exit
        if not repair.remaining:
            self._echo(f"Done: all new tokens are above {repair.above.dotted}; {repair.retired} locks were raised.")
            raise typer.Exit
        self._echo(
            f"{repair.retired} locks were raised, {len(repair.remaining)} remain below: their next tokens may be "
            f"rejected. When they are free, run this again with --above {repair.above.dotted} and no --above-store:"
        )
        self._list_remaining(repair.remaining)
        self._echo("If a holder no longer exists, ZooKeeper's servers may disagree; see `zkfence docs repair`.")
        raise typer.Exit(_EXIT_REMAINING)

    def _list_remaining(self, remaining: tuple[Remaining, ...]) -> None:
        for each in remaining[:_MAX_SHOWN]:
            self._echo(f"             {each.lock_name!r}: {each.why} ({each.path})")
        if len(remaining) > _MAX_SHOWN:
            self._echo(f"             … and {len(remaining) - _MAX_SHOWN} more; --json lists all")
