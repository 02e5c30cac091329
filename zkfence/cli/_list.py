"""``zkfence receiver list``: print a store's resources and their tokens."""

import sys
from typing import Annotated, Any

import typer

from zkfence_receivers import ReceiverError
from zkfence_receivers._listing import Listed
from zkfence_receivers._shared._escapes import escaped

from ._options import Json
from ._output import fail, json_text
from ._stores import StoreAdapter

Prefix = Annotated[str, typer.Argument(metavar="[PREFIX]", help="Start of the resources' names, as literal text.")]


def list_resources(store: StoreAdapter, prefix: Prefix = "", as_json: Json = False) -> None:
    """Print the token and the name of every resource that has a mark, in any order. Workers can keep running.

    A tab separates the two. Unprintable characters in names are escaped, so use --json in scripts. If the store
    changes during the listing, a name can appear twice.

    Exit status: 0 on success, even without resources; 1 if the store or a mark cannot be read; 2 for invalid arguments.
    """
    unreadable = 0
    separator = "\n"
    with store.open_read_only() as (receiver, _):
        if as_json:  # written piece by piece, because a store can have millions of marks
            sys.stdout.write('{"resources": [')
        for listed in receiver._list_marks(prefix):
            if (fields := _fields_of(listed)) is None:
                continue
            if "error" in fields:
                unreadable += 1
                typer.echo(escaped(fields["error"]), err=True)
            if as_json:
                sys.stdout.write(f"{separator}  {json_text(fields)}")
                separator = ",\n"
            else:
                ending = "…" if listed.is_truncated else ""
                sys.stdout.write(f"{fields['dotted'] or '?'}\t{escaped(listed.resource)}{ending}\n")
    if as_json:
        sys.stdout.write("\n]}\n")
    sys.stdout.flush()
    if unreadable:
        fail(f"Marks that could not be read: {unreadable:,}.")


def _fields_of(listed: Listed) -> dict[str, Any] | None:
    """Return ``None`` if the mark has just been retired."""
    name: dict[str, Any] = {"resource": listed.resource}
    if listed.is_truncated:
        name["truncated"] = True
    try:
        mark = listed.read_mark()
    except ReceiverError as error:
        return name | {"token": None, "dotted": None, "lock": None, "error": f"{type(error).__name__}: {error}"}
    if mark is None:
        return None
    return name | {"token": str(mark.token), "dotted": mark.token.dotted, "lock": mark.lock}
