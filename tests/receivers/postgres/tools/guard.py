"""Shared helpers for the tests of the fence routine and protected tables."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from zkfence_receivers import Stamp, Token
from zkfence_receivers.testing._postgres import find_postgres

from .bench import LOCK, Bench


def stamp(token: int, **changes: Any) -> Stamp:
    """Return a delegate stamp for the fake grant with this token."""
    return Stamp(Token(token), **{"lock": LOCK, "holder": f"guid-{token}", **changes})


def fence(
    bench: Bench, resource: str | None, sender: Stamp | str | None, on: psycopg.Connection[Any] | None = None, more=""
) -> None:
    text = sender.to_json() if isinstance(sender, Stamp) else sender
    (on or bench.connection).execute(bench.qualify(f"SELECT {{}}.fence(%s, %s{more})"), [resource, text])


@contextlib.contextmanager
def fenced(bench: Bench, *resources: str, token: int = 7) -> Iterator[None]:
    """Open a transaction on the test connection and call the fence routine for each resource."""
    with bench.connection.transaction():
        for resource in resources:
            fence(bench, resource, stamp(token))
        yield


@contextlib.contextmanager
def rejected(sqlstate: str = "ZK001", match: str | None = None) -> Iterator[None]:
    with pytest.raises(psycopg.Error, match=match) as raised:
        yield
    assert raised.value.sqlstate == sqlstate, raised.value


def run_tool(name: str, *arguments: str, script: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run the psql or pg_dump binary that matches the server version."""
    tool = Path(find_postgres()).resolve().with_name(name)
    return subprocess.run([tool, *arguments], input=script, capture_output=True, text=True, check=False)
