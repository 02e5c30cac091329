"""``zkfence receiver migrate``."""

from __future__ import annotations

import warnings
from typing import Annotated, Any, Final

import typer

from ._output import Output, fail
from ._stores import StoreAdapter

Routines = Annotated[
    bool,
    typer.Option(
        "--routines",
        help="On MariaDB and MySQL, also install or upgrade the routines and triggers for protected tables, "
        "retirement and zkfence_fence.",
    ),
]

_INSTEAD: Final = {
    "redis": "To upgrade a deployed Lua library, run `zkfence receiver redis deploy`",
    "sqlite": "Workers create the missing tables of an SQLite database themselves",
    "gateway": "If the gateway serves such a database, pass that database's URL",
}


def migrate(store: StoreAdapter, routines: Routines = False) -> None:
    """Create or upgrade zkfence's tables and functions in a PostgreSQL, MariaDB or MySQL database.

    Run it as an administrator, with the workers' schema= if they set one. It is safe to repeat, also while workers run.
    Do not run it after a failed load or restore, because marks may be missing.

    New tables can break existing backup jobs and logical replication, so first read "Tables and permissions" in
    `zkfence docs postgres`, or "Routines and triggers" in `zkfence docs mysql`.

    Exit status: 0 on success, 1 if the migration fails or a privilege is missing, 2 for invalid arguments, such as a
    store that has nothing to migrate.
    """
    if store.kind not in ("postgres", "mysql"):
        instead = _INSTEAD.get(store.kind, "Workers can use it as it is")
        raise typer.BadParameter(f"this store has nothing to migrate; only PostgreSQL, MariaDB and MySQL do. {instead}")
    if routines and store.kind == "postgres":
        raise typer.BadParameter("--routines is only for MariaDB and MySQL. PostgreSQL always gets its functions")
    receiver: Any
    with store.open(unchecked=True) as (receiver, where), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", UserWarning)
        try:
            receiver.migrate(**({"routines": True} if routines else {}))
        except ValueError as error:
            fail(str(error))
    # The library only warns about routines that it could not upgrade, so that a worker which calls it can still start.
    if caught:
        fail("\n".join([*(str(each.message) for each in caught), "Correct that, and migrate again."]))
    echo = Output(as_json=False).echo
    if store.kind == "postgres":
        echo(f"Migrated the schema {store.url.options.get('schema', 'zkfence')} in {where}.")
    elif routines:
        echo(f"Migrated the tables, routines and triggers in {where}.")
    else:
        echo(f"Migrated the tables in {where}. To install or upgrade the routines and triggers too, add --routines.")
