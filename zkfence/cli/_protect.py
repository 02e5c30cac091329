"""``zkfence receiver protect`` and ``unprotect``."""

import warnings
from typing import Annotated, Any

import typer

from zkfence_receivers._urls._open import receiver_class

from ._output import fail
from ._stores import StoreAdapter

Table = Annotated[str, typer.Argument(metavar="TABLE", help="Name of one of your tables.")]
Template = Annotated[
    str,
    typer.Option(
        "--resource",
        metavar="TEMPLATE",
        help="Resource of a row, with columns in braces, such as 'order-{id}'; or one name for the whole table.",
    ),
]
Audit = Annotated[bool, typer.Option("--audit", help="Record unfenced writes instead of rejecting them.")]
Sql = Annotated[bool, typer.Option("--sql", help="Print the SQL for a migration tool, without connecting.")]


def protect(store: StoreAdapter, table: Table, resource: Template, audit: Audit = False, sql: Sql = False) -> None:
    """Make a PostgreSQL, MariaDB or MySQL database reject unfenced writes to a table, from any client.

    An earlier protection is replaced. Start with --audit to find the code that still writes without a fence. See
    `zkfence docs protected-tables`.

    Exit status: 0 on success, 1 if the table or template is unsuitable or the change fails, 2 for invalid arguments.
    """
    _apply(store, "protect", table, sql, resource=resource, audit=audit)
    if not sql:
        typer.echo(f"Unfenced writes to {table} are now {'recorded, but not rejected' if audit else 'rejected'}.")


def unprotect(store: StoreAdapter, table: Table, sql: Sql = False) -> None:
    """Remove a table's protection, if it has one. Marks are kept.

    Exit status: 0 on success, 1 if the change fails, 2 for invalid arguments.
    """
    _apply(store, "unprotect", table, sql)
    if not sql:
        typer.echo(f"{table} now accepts unfenced writes.")


def _apply(store: StoreAdapter, method: str, table: str, sql: bool, **options: Any) -> None:
    if store.kind not in ("postgres", "mysql"):
        raise typer.BadParameter("only tables in PostgreSQL, MariaDB and MySQL can be protected")
    try:
        if sql:
            if "schema" in store.url.options:
                options["schema"] = store.url.options["schema"]
            typer.echo(getattr(receiver_class(store.kind), f"{method}_sql")(table, **options).rstrip())
            return
        with store.open(unchecked=True) as (receiver, _), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            getattr(receiver, method)(table, **options)
    except ValueError as error:
        fail(str(error))
    for each in caught:
        typer.echo(f"WARNING: {each.message}", err=True)
