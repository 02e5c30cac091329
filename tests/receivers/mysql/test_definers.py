"""An account whose routines or triggers could not run for workers does not become their definer."""

import contextlib

import pytest

from tests.cli.tools.receiver_command import run as run_command
from tests.tools.tiers import slow
from zkfence_receivers import StoreFailed
from zkfence_receivers.conformance import Grant

from .tools.bench import add
from .tools.guard import account, rejected
from .tools.routines import outdated_routines

DDL = "CREATE, ALTER, DROP, CREATE ROUTINE, ALTER ROUTINE, EXECUTE, TRIGGER"
DML = "SELECT, INSERT, UPDATE"
# The account's own privileges, and whether a role gives it all others.
UNSUITABLE = [(DDL, False), (f"{DML}, TRIGGER", True), *slow(("USAGE", True), (DML, True), (f"{DML}, EXECUTE", True))]


@pytest.fixture
def admin_with(bench):
    """Return a function that opens a receiver for a new account."""
    with contextlib.ExitStack() as stack:

        def open_admin(own, role):
            if role and not bench.is_mariadb:
                pytest.skip("MySQL applies a definer's default roles")
            stack.enter_context(bench.setting("log_bin_trust_function_creators", 1))
            login = stack.enter_context(account(bench, f"{own} ON {bench.database}.*"))
            if role:
                name, user = f"{bench.database}_role", f"{login['user']}@'127.0.0.1'"
                bench.sql(f"CREATE ROLE {name}")
                stack.callback(bench.sql, f"DROP ROLE {name}")
                for each in f"GRANT ALL ON *.* TO {name}", f"GRANT {name} TO {user}":
                    bench.sql(each)
                bench.sql(f"SET DEFAULT ROLE {name} FOR {user}")
            return bench.open(lambda: bench.connect(**login))

        yield open_admin


@pytest.fixture
def store(bench):
    store = bench.open()
    store.migrate(routines=True)
    store.protect("numbers", resource="r-{n}")
    return store


def outdate(bench):
    for name in "fence", "guard":
        bench.sql(f"ALTER PROCEDURE zkfence_{name} COMMENT 'zkfence_v1'")


def definers(bench):
    routines = "SELECT routine_name, definer FROM information_schema.routines WHERE routine_schema = DATABASE()"
    triggers = "SELECT trigger_name, definer FROM information_schema.triggers WHERE trigger_schema = DATABASE()"
    return {*bench.sql(routines), *bench.sql(triggers)}


def assert_writes(bench, store, number=1):
    with store.transaction(f"r-{number}", Grant(7)) as connection:
        add(connection, number)
    assert number in bench.numbers


@pytest.mark.parametrize("privileges", UNSUITABLE, ids=str)
def test_upgrade_keeps_the_old_routines(bench, store, admin_with, privileges):
    admin, before = admin_with(*privileges), definers(bench)
    admin.migrate(routines=True)  # has nothing to replace, so it does not warn
    outdate(bench)
    with pytest.warns(UserWarning, match=r"routines were kept.*lacks"):
        admin.migrate(routines=True)
    assert definers(bench) == before
    assert_writes(bench, store)


@pytest.mark.slow
@pytest.mark.parametrize("privileges", UNSUITABLE, ids=str)
def test_first_installation_leaves_a_store_in_use_alone(bench, admin_with, privileges):
    assert_writes(bench, bench.open())
    with pytest.raises(StoreFailed, match=r"nothing was changed.*lacks"):
        admin_with(*privileges).migrate(routines=True)
    assert not definers(bench)


@pytest.mark.parametrize("privileges", UNSUITABLE, ids=str)
def test_protect_keeps_the_old_triggers(bench, store, admin_with, privileges):
    before = definers(bench)
    with pytest.raises(StoreFailed, match=r"nothing was changed.*lacks"):
        admin_with(*privileges).protect("numbers", resource="r-{n}")
    assert definers(bench) == before
    assert_writes(bench, store)


def test_role_may_provide_what_only_the_upgrade_needs(bench, store, admin_with):
    admin = admin_with(f"{DML}, EXECUTE, TRIGGER", role=True)
    outdate(bench)
    admin.migrate(routines=True)
    admin.protect("numbers", resource="r-{n}")
    assert outdated_routines(store) == []
    assert_writes(bench, store)


@pytest.mark.slow
def test_creator_needs_no_grant_to_execute_its_routines(bench, admin_with):
    assert_writes(bench, bench.open())
    admin_with(f"{DML}, CREATE, CREATE ROUTINE, TRIGGER", role=False).migrate(routines=True)
    assert_writes(bench, bench.open(), 2)


@pytest.mark.slow
def test_account_with_role_works_as_the_only_writer_and_check_reports_the_limit(bench, admin_with):
    only = admin_with("USAGE", role=True)
    with pytest.warns(UserWarning, match="other users' writes will fail"):
        only.migrate(routines=True)
    outdate(bench)
    only.migrate(routines=True)
    only.protect("numbers", resource="r-{n}")
    assert_writes(bench, only)
    url = f"mysql://{bench.database}:secret@127.0.0.1:{bench.server.port}/{bench.database}"
    result = run_command("check", url)
    assert (result.status, "other users' writes fail" in result.stdout + result.stderr) == (0, True)

    bench.sql(f"GRANT {DML}, EXECUTE, TRIGGER ON {bench.database}.* TO {bench.database}@'127.0.0.1'")
    assert_writes(bench, bench.open(), 2)
    with rejected():
        add(bench.connection, 3)
    result = run_command("check", url)
    assert "other users" not in result.stdout + result.stderr


def test_check_fails_if_only_the_guard_cannot_run(bench, store, admin_with):
    admin = admin_with("ALL", role=False)
    bench.sql("DROP PROCEDURE zkfence_guard")
    admin.migrate(routines=True)
    bench.sql(f"REVOKE ALL PRIVILEGES, GRANT OPTION FROM {bench.database}@'127.0.0.1'")
    with pytest.raises(StoreFailed, match="definer"):
        store.check()
