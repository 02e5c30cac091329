"""The part of the health check that is particular to MariaDB and MySQL."""

from .._health import RESOURCE, StoreReport
from .._sql._health import several_primaries
from ._connections import MySQLSessionPool
from ._definers import explain, lacking_as_definer
from ._errors import MIGRATE_ROUTINES
from ._protected_tables import admin_session
from ._topology import other_writers
from ._upgrade import outdated


def describe(sessions: MySQLSessionPool, report: StoreReport) -> None:
    with admin_session(sessions) as session:
        report.facts = {"version": session.connection.get_server_info()} | report.facts
        if names := ", ".join(outdated(session)):
            report.warnings.append(f"outdated: {names}. Run {MIGRATE_ROUTINES} as an administrator")
        report.warnings.extend(map(several_primaries, other_writers(session)))
        if privileges := lacking_as_definer(session):  # last, because it may close the session
            report.warnings.append(f"other users' writes fail: {explain(privileges, installed=True)}")


def has_no_marks(sessions: MySQLSessionPool) -> bool:
    with admin_session(sessions) as session:
        return not session.run("SELECT 1 FROM {0}.zkfence_resources WHERE resource <> %s LIMIT 1", RESOURCE).fetchall()
