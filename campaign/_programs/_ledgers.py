"""The entries that the workloads actually stored, read directly through the database drivers."""

import json
from collections.abc import Iterator
from contextlib import closing
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple, cast

import psycopg
import redis

from .._worker_options import WorkerOptions
from . import BANKING, PROGRAMS, VALUES, _bank
from ._journal import DIRECTORY

_TABLES: Final = """
CREATE TABLE IF NOT EXISTS counters (program text PRIMARY KEY, value integer NOT NULL);
CREATE TABLE IF NOT EXISTS entries (id serial PRIMARY KEY, program text, job text, token bigint, total integer)
"""


class Entry(NamedTuple):
    """A ledger entry. ``total`` is the new value of the program's counter, if the job incremented it."""

    resource: str
    job: str
    token: int
    total: int | None = None


def list_key(program: str, resource: str) -> str:
    return f"ledger/{program}/{resource}"


def ledger_file(options: WorkerOptions, program: str) -> Path:
    return Path(options.folder, f"ledger-{program}")


def create(options: WorkerOptions, program: str) -> None:
    if program in BANKING:
        return  # these programs share the tables from `_bank.create`
    if PROGRAMS[program] == "postgres" and program not in VALUES:
        with psycopg.connect(options.stores["postgres"]) as connection:
            connection.execute(_TABLES)
            connection.execute("INSERT INTO counters VALUES (%s, 0)", [program])
    elif PROGRAMS[program] is None:
        ledger_file(options, program).touch()


def save(options: WorkerOptions, program: str, folder: Path) -> None:
    (folder / DIRECTORY / f"{program}.ledger").write_text(json.dumps(list(_read(options, program))))


def load(folder: Path) -> dict[str, list[Entry]]:
    """Return the saved entries of each program. The result is empty if the campaign was interrupted."""
    paths = sorted((folder / DIRECTORY).glob("*.ledger"))
    return {path.stem: [Entry(*row) for row in json.loads(path.read_text())] for path in paths}


def _read(options: WorkerOptions, program: str) -> Iterator[Entry]:
    """Yield the entries of each resource in insertion order."""
    if program in BANKING:
        for account, job, token, _ in _bank.read(options, str(PROGRAMS[program])).postings:
            if account == _bank.account_of(program) and job.startswith(f"{program}-"):
                yield Entry(account, job, token)
    elif program in VALUES:
        yield from (_parse(program, line) for line in (_read_value(options, program) or b"").decode().splitlines())
    elif PROGRAMS[program] == "postgres":
        with psycopg.connect(options.stores["postgres"]) as connection:
            # A program with several resources stores PROGRAM/RESOURCE.
            query = "SELECT program, job, token, total FROM entries WHERE split_part(program, '/', 1) = %s ORDER BY id"
            yield from map(Entry._make, connection.execute(query, [program]))
    elif PROGRAMS[program] == "redis":
        with redis.Redis.from_url(options.stores["redis"], decode_responses=True) as client:
            for key in sorted(set(client.scan_iter(list_key(program, "*")))):
                yield from (_parse(key, line) for line in cast(list[str], client.lrange(key, 0, -1)))
    elif PROGRAMS[program] == "files":
        path = Path(options.stores["files"], program)
        for file in [path] if path.is_file() else sorted(path.glob("*/*")):
            yield from (_parse(program, line) for line in file.read_text().splitlines())
    else:
        # A running command writes the same line repeatedly. Collapse consecutive duplicates, so that extra entries
        # appear only if two commands overlapped.
        lines = ledger_file(options, program).read_text().splitlines()
        yield from (_parse(program, line) for line, _ in groupby(lines))


def _read_value(options: WorkerOptions, program: str) -> bytes | None:
    store = str(PROGRAMS[program])
    with closing(_bank.connect(options, store)) as connection:
        if store == "redis":
            return cast(bytes | None, connection.get(f"zkfence:{{{program}}}:data"))
        table, cursor = "zkfence.data" if store == "postgres" else "zkfence_resources", connection.cursor()
        cursor.execute(f"SELECT data FROM {table} WHERE resource = %s", [program])  # noqa: S608
        return row[0] if (row := cursor.fetchone()) else None


def _parse(resource: str, line: str) -> Entry:
    job, token = line.split()
    return Entry(resource, job, int(token))
