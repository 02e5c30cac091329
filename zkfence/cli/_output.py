"""What commands print: lines for people, and one JSON object for programs."""

from __future__ import annotations

import json
from typing import Any, NoReturn

import typer

REFUSED = 1


class Output:
    """With ``--json``, only the JSON object goes to standard output."""

    def __init__(self, as_json: bool) -> None:
        self._as_json = as_json

    def tell(self, line: str) -> None:
        typer.echo(line, err=self._as_json)

    def put(self, fields: dict[str, Any]) -> None:
        if self._as_json:
            typer.echo(json.dumps(fields, indent=2, ensure_ascii=False))


def confirm(yes: bool) -> None:
    """``yes``: it is confirmed already."""
    if not yes and not typer.confirm("Continue?", err=True):
        refuse("Aborted. No changes were made.")


def refuse(reason: str) -> NoReturn:
    typer.echo(reason, err=True)
    raise typer.Exit(REFUSED)
