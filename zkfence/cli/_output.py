"""What commands print: lines for people, and one JSON object for programs."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable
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


def without_secrets(message: str, arguments: Iterable[str]) -> str:
    """Mask the store URLs among ``arguments`` in a message that may quote them: one may be in the wrong place."""
    from zkfence_receivers._urls._parse import masked

    for argument in arguments:
        value = re.sub(r"^--[\w-]+=", "", argument)
        if re.search(r":/.*@|password\s*=", value, re.DOTALL):
            for quoted in (repr(value), shlex.quote(value), value):
                message = message.replace(quoted, repr(masked(value)))
    return message
