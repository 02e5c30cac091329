"""PostgreSQL's part of the health check, as steps that the blocking and the asyncio receiver share."""

import re
from contextlib import suppress
from typing import Final

import psycopg

from .._health import LOCK, RESOURCE, UNCLAIMED_READ, StoreReport
from .._request import Request
from .._sql._health import add_protected_tables, listing_protected_tables, trial_request
from .._sql._lost_responses import ConnectionLost, Unreachable
from ..words import Mark, ReceiverError, StaleToken, Token, UnsafeStore
from ._errors import translate
from ._protected_tables import protected_tables
from ._protocol import PostgresProtocol
from ._retirement import check_hazards
from ._schema import RENAMED, Tables
from ._settings import KEEP_DURABLE
from ._steps import Row, Send, Statement, Steps
from ._transaction import open_block

_HAS_TABLES: Final = "SELECT FROM pg_tables WHERE schemaname = {name} AND tablename = 'marks'"
_NO_TABLES: Final = (
    "schema {} has no zkfence tables. Run `zkfence receiver migrate STORE` as an administrator, or call migrate(), "
    "unless a load or restore has failed"
)
_RENAMED: Final = f"SELECT convert_to(nspname, 'UTF8') FROM ({RENAMED}) AS renamed"  # noqa: S608
_HAS_MARKS: Final = f"SELECT FROM {{marks}} WHERE resource <> '{RESOURCE}'"
_IS_USED: Final = f"{_HAS_MARKS} UNION ALL SELECT FROM {{floors}} WHERE token > 0 LIMIT 1"
_VERSION: Final = Statement(b"SELECT current_setting('server_version')")
_PUBLIC_ROUTINES: Final = """
    SELECT convert_to(p.oid::regproc::text, 'UTF8') FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = pronamespace
    WHERE nspname = {name} AND proname IN ('bypass', 'fence') AND has_function_privilege('public', p.oid, 'EXECUTE')"""
_NAMESAKE_ROLE: Final = """SELECT FROM pg_roles AS r JOIN pg_namespace AS n ON nspname = rolname
    WHERE nspname = {name} AND has_schema_privilege(r.oid, n.oid, 'USAGE')"""
_FUNCTIONS: Final = """
    SELECT convert_to(proname, 'UTF8'), convert_to(prosrc, 'UTF8')
    FROM pg_proc JOIN pg_namespace AS n ON n.oid = pronamespace WHERE nspname = {name}"""
_RELATIONS: Final = """SELECT oidsend(c.oid), oidsend(t.oid) FROM pg_class AS c JOIN pg_namespace AS n
    ON n.oid = relnamespace LEFT JOIN pg_trigger AS t ON tgrelid = c.oid WHERE nspname = {name}"""
_DEFINITION: Final = re.compile(r'REPLACE FUNCTION (?:"[^"]*")+\."?(\w+).*?\$\$(.*?)\$\$', re.DOTALL)  # name and body


def inspect(protocol: PostgresProtocol, report: StoreReport) -> Steps[None]:
    """Inspect the schema, after `PostgresProtocol.check` has checked the server's settings."""
    report.durability = protocol.settings.durability
    if not (yield from protocol.query("", protocol.tables.statement(_HAS_TABLES))):
        yield from check_hazards(protocol)  # a renamed schema needs other advice
        raise UnsafeStore("", _NO_TABLES.format(protocol.tables.schema))
    yield from _inspect_renamed(protocol, report)
    with listing_protected_tables(report):
        add_protected_tables(report, (yield from protected_tables(protocol)))


def trials(protocol: PostgresProtocol) -> list[Steps[object]]:
    """Return the tests of whether a claim would succeed. Run each separately, and roll back what it leaves open."""
    return [
        check_hazards(protocol),
        _trial_block(protocol),
        protocol.perform(Request(*UNCLAIMED_READ)),
        _trial_commit(protocol),
        protocol.check_routing(),
    ]


def describe(protocol: PostgresProtocol, report: StoreReport) -> Steps[None]:
    [version] = _texts((yield from protocol.query("", _VERSION)))
    report.facts = {"version": version} | report.facts
    for name in _texts((yield from protocol.query("", protocol.tables.statement(_PUBLIC_ROUTINES)))):
        report.warnings.append(
            f"PUBLIC may call {name}(), as after a restore without privileges. Grant EXECUTE to the roles that "
            f"need it, then run REVOKE EXECUTE ON FUNCTION {name} FROM PUBLIC"
        )
    if (yield from protocol.query("", protocol.tables.statement(_NAMESAKE_ROLE))):
        report.warnings.append(
            f"the role {protocol.tables.schema} is named like the schema, so by default it searches that schema first. "
            "zkfence's tables, such as outbox, then hide its tables of the same name in other schemas. See "
            '"A role named like the schema" in `zkfence docs postgres`'
        )
    if (yield from protocol.query("", protocol.tables.statement(_HAS_TABLES))) and (
        names := ", ".join((yield from _outdated_functions(protocol)))
    ):
        report.warnings.append(f"outdated: {names}. Run `zkfence receiver migrate STORE` as an administrator")


def has_no_marks(protocol: PostgresProtocol) -> Steps[bool]:
    return not (yield from protocol.query("", protocol.tables.statement(f"{_HAS_MARKS} LIMIT 1")))


def installed(protocol: PostgresProtocol) -> Steps[set[object]]:
    """Return the objects that a migration can create or change, or nothing if the store does not exist."""
    rows = yield from protocol.query("", protocol.tables.statement(f"{_FUNCTIONS} UNION ALL {_RELATIONS}"))
    return set(map(tuple, rows)) if (yield from protocol.query("", protocol.tables.statement(_HAS_TABLES))) else set()


def _outdated_functions(protocol: PostgresProtocol) -> Steps[list[str]]:
    """Return the functions that are missing, or that differ from this release's without having a higher version.

    A body has version N if it contains the comment ``-- zkfence_vN``, and otherwise version 1. Increment N with every
    change, or the check of an earlier release reports the new function as outdated, and so advises a downgrade.
    """
    rows = yield from protocol.query("", protocol.tables.statement(_FUNCTIONS))
    installed = [[(text or b"").decode() for text in row] for row in rows]
    return [
        name
        for name, wanted in _DEFINITION.findall(protocol.tables.migration())
        if not any(
            _code(body) == _code(wanted) or _version(body) > _version(wanted)
            for its_name, body in installed
            if its_name == name
        )
    ]


def _code(body: str) -> str:
    """Return a function's body without comments and white space, which migration tools and editors can change."""
    return re.sub(r"--.*|\s", "", body)


def _version(body: str) -> int:
    return int(found[1]) if (found := re.search(r"-- zkfence_v(\d+)", body)) else 1


def _inspect_renamed(protocol: PostgresProtocol, report: StoreReport) -> Steps[None]:
    """Report each schema that once had the receiver's schema's name, because it may hold the real marks.

    The schema that has that name now is either a restored backup, which is fine, or was created empty by an earlier
    release's ``migrate()``, in which case it lacks the old marks and accepts stale holders. It is a problem if this
    replacement has no marks or floors while the renamed schema has some. Otherwise it is only a warning: a replacement
    that has marks may be a restored backup, or may have been created empty and then used by workers.
    """
    schema = protocol.tables.schema
    for old in _texts((yield from protocol.query("", protocol.tables.statement(_RENAMED)))):
        is_empty = (yield from _rows_if_readable(protocol, protocol.tables.statement(_IS_USED))) == []
        lacks_marks = is_empty and (yield from _rows_if_readable(protocol, Tables(old).statement(_IS_USED)))
        (report.problems if lacks_marks else report.warnings).append(
            f"the schema {schema} was renamed to {old} and replaced. Unless the replacement is a restored backup, it "
            f"accepts stale holders: drop it, and rename {old} back. Before you drop {old}, protect your tables again"
        )


def _trial_block(protocol: PostgresProtocol) -> Steps[None]:
    with suppress(StaleToken):
        yield from open_block(protocol, [trial_request()], "READ COMMITTED", None)


def _trial_commit(protocol: PostgresProtocol) -> Steps[None]:
    """Check that the server can commit a write, without leaving a row behind (see `trial_request`).

    The transaction inserts a mark, rolls back to a savepoint and commits. The insertion is still in the write-ahead
    log, so COMMIT waits for the disk and for synchronous standbys, as a worker's COMMIT does.
    """
    insert = protocol.tables.reserve(trial_request().resource, Mark(Token(2**63 - 1), None, LOCK, ""))
    durable, save, undo = (each.encode() for each in (f"SELECT {KEEP_DURABLE}", "SAVEPOINT s", "ROLLBACK TO s"))
    try:
        yield Send((Statement(durable), Statement(save), insert, Statement(undo)), commit=True)
    except (psycopg.Error, ConnectionLost, Unreachable) as error:
        raise translate(RESOURCE, error) from error


def _rows_if_readable(protocol: PostgresProtocol, statement: Statement) -> Steps[list[Row] | None]:
    """Return ``None`` if the role may not read a table, or an old schema or a compatible server lacks it."""
    try:
        return (yield from protocol.query("", statement))
    except ReceiverError as error:
        if not isinstance(error.__cause__, psycopg.ProgrammingError):
            raise
        return None


def _texts(rows: list[Row]) -> list[str]:
    return [(text or b"").decode() for [text] in rows]
