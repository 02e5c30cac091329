"""Verifies the definer: the account that created a routine or trigger, and whose privileges that object runs with.

When another account calls a routine, privileges that the definer has only through a role may not apply. MariaDB
activates none of the definer's roles, and MySQL only those that are activated automatically at login. However, when the
definer itself is the caller, MariaDB keeps the session's current role active. This has two consequences.

First, a trial call by the definer can succeed although every other account's call would fail. So `lacking` does not
call the routines: it activates only the roles that would apply for another caller, and tests each privilege directly.

Second, on MariaDB, an account that has its privileges only through a role still works as a definer, as long as no other
account makes writes that run the routines or triggers.
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Final

import pymysql
from pymysql.constants import ER

from ..words import StoreFailed
from ._errors import DEFINER, code_of
from ._maintenance import escaped
from ._routines import CALL_GUARD
from ._session import MySQLSession
from ._settings import text_of
from ._tables import ENSURE_ROW, TABLE

DENIED: Final = (ER.DBACCESS_DENIED_ERROR, ER.TABLEACCESS_DENIED_ERROR, ER.PROCACCESS_DENIED_ERROR)
_NEEDS: Final = {
    "SELECT": [f"zkfence_{one}" for one in ("resources", "retirements", "bypass_words", "floors")],
    "INSERT": [f"zkfence_{one}" for one in ("resources", "retirements", "bypass_words", "bypasses", "unfenced_writes")],
    "UPDATE": ["zkfence_resources", "zkfence_retirements"],
}
# Statements that test one privilege each. They name a missing column or omit the arguments, so they always fail and
# change nothing. The server checks privileges before it resolves any name or argument, so the error code shows whether
# the privilege is granted.
_PROBES: Final = {
    "SELECT": "SELECT zkfence_missing FROM {}",
    "INSERT": "INSERT INTO {} (zkfence_missing) VALUES (0)",
    "UPDATE": "UPDATE {} SET zkfence_missing = 0",
    "EXECUTE": "CALL {}()",
}
# Selects true if this MariaDB user has an active role but no direct grant of TRIGGER, and so can have that privilege
# only through the role. The result is always false on MySQL, which skips /*M! */. This reads the catalog instead of
# trying a harmless statement as `_PROBES` does, because only DDL statements require TRIGGER. A user without a role
# needs no test: if that user lacks the privilege, CREATE TRIGGER itself fails.
_TRIGGER_IS_FROM_ROLE: Final = """
SELECT FALSE /*M! OR CURRENT_ROLE() IS NOT NULL AND NOT EXISTS (SELECT 1 FROM (
    SELECT grantee, privilege_type FROM information_schema.user_privileges
    UNION SELECT grantee, privilege_type FROM information_schema.schema_privileges WHERE DATABASE() LIKE table_schema
    UNION SELECT grantee, privilege_type FROM information_schema.table_privileges
        WHERE table_schema = DATABASE() AND table_name = CONVERT(%s USING utf8mb4)
) AS granted WHERE privilege_type = 'TRIGGER' AND REPLACE(grantee, '''', '') = CURRENT_USER()) */"""
_ROLES: Final = "SELECT COALESCE(/*!80000 IF(@@activate_all_roles_on_login, 'ALL', 'DEFAULT'), */ 'NONE')"
_IS_DEFINER: Final = """
SELECT 1 FROM information_schema.routines
WHERE routine_schema = DATABASE() AND routine_name = 'zkfence_guard' AND definer = CURRENT_USER()"""
_FIRE_TRIGGERS: Final = ENSURE_ROW.replace("(%s)", ", ".join(["(CONCAT('zkfence-', CONNECTION_ID()))"] * 2))


def lacking(session: MySQLSession, table: str, needs: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the privileges that this user would lack as the definer of triggers on ``table``. Closes the session.

    ``needs`` maps each privilege that the triggers use, such as SELECT, to the tables or procedures on which they use
    it. These names are inserted into SQL as they are, so the caller must quote them if necessary. TRIGGER on ``table``
    is checked in addition.
    """
    found = ["TRIGGER"] if int(session.run(_TRIGGER_IS_FROM_ROLE, table.encode()).fetchall()[0][0]) else []
    # SET ROLE changes the session's privileges, so close it afterwards instead of letting a request reuse it.
    with contextlib.closing(session):
        session.run(f"SET ROLE {text_of(session.run(_ROLES).fetchall()[0][0])}")
        session.reload_grants()
        return found + [each for each, names in needs.items() if any(_is_denied(session, each, one) for one in names)]


def lacking_for_routines(session: MySQLSession, *, creating: bool = False) -> list[str]:
    """Return the privileges that this user would lack as the definer of the routines. Closes the session.

    ``creating`` means that the user is about to create ``zkfence_check_floor``. The server grants a procedure's creator
    EXECUTE on it directly, unless the creator can already execute it. So if EXECUTE is denied now, the server will
    grant it, and the result omits it. If EXECUTE is allowed now, possibly only through a role, no grant will follow, so
    `lacking` tests it like the other privileges.
    """
    will_be_granted = creating and _is_denied(session, "EXECUTE", "zkfence_check_floor")
    return lacking(session, TABLE, _NEEDS | ({} if will_be_granted else {"EXECUTE": ["zkfence_check_floor"]}))


def explain(privileges: Sequence[str], *, installed: bool = False) -> str:
    return (
        "routines and triggers run as the user who created them, without MariaDB's roles, and this user lacks "
        f"{', '.join(privileges)}. Grant that on the database directly to this user"
    ) + ("" if installed else ", or run this step as an administrator who has it")


def is_definer(session: MySQLSession) -> bool:
    return bool(session.run_first(_IS_DEFINER).fetchall())


def lacking_as_definer(session: MySQLSession) -> list[str]:
    """If this user is the routines' definer, return the result of `lacking_for_routines`, and otherwise an empty list.

    If the list is not empty, the routines fail when any other user's write runs them. This user's own writes may still
    succeed, because MariaDB keeps the session's role active when the caller is the definer. May close the session.
    """
    return lacking_for_routines(session) if is_definer(session) else []


def check_definers(session: MySQLSession) -> None:
    """Raise `StoreFailed` if the definer of the triggers or routines no longer exists or lacks a privilege.

    This runs the triggers and routines in transactions that are rolled back. Other errors from the server are ignored,
    such as a routine that is not installed, or a privilege that the calling user lacks.
    """
    caller = text_of(session.run("SELECT CURRENT_USER()").fetchall()[0][0]).rpartition("@")[0]
    for probe in (_FIRE_TRIGGERS, "CALL zkfence_end()", CALL_GUARD):
        try:
            session.run("START TRANSACTION")
            session.run(probe)
        except pymysql.Error as error:
            # 1449 means that the definer's account does not exist. To most users, MariaDB reports that as 1045 (access
            # denied). The errors in `DENIED` can concern either the caller or the definer, and their message names the
            # account. If that is not the caller, it is the definer.
            if code_of(error) in (1045, 1449) or (code_of(error) in DENIED and f"'{caller}'@" not in error.args[1]):
                raise StoreFailed("", f"the routines or triggers cannot run. {DEFINER} ({error})") from error
        session.run("ROLLBACK")


def _is_denied(session: MySQLSession, privilege: str, name: str) -> bool:
    try:
        session.run(escaped(_PROBES[privilege].format(name)))
    except pymysql.Error as error:
        return code_of(error) in DENIED
    return False
