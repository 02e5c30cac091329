"""Upgrading the routines of 0.3.0 while they are in use."""

import contextlib
import functools
import itertools
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from tests.cli.tools.receiver_command import run as run_command
from tests.compat.tools.baselines import environment_for, sources_of
from tests.tools.waiting import eventually
from zkfence_receivers import MySQLReceiver, StaleToken, StoreFailed
from zkfence_receivers._mysql._session import MySQLSession
from zkfence_receivers.conformance import Grant
from zkfence_receivers.conformance._grant import stamp

from .tools.guard import account, fence, rejected, run
from .tools.routines import outdated_routines

pytestmark = pytest.mark.slow

UPDATE = "UPDATE numbers SET n = n + 1"
GRANTS = "EXECUTE ON PROCEDURE zkfence_fence", "EXECUTE ON PROCEDURE zkfence_end", "SELECT, UPDATE ON numbers"


@pytest.fixture(scope="module")
def old_script(tmp_path_factory):
    """The statements of ``migrate(routines=True)`` in the real 0.3.0."""
    sources = sources_of("0.3.0", tmp_path_factory.mktemp("old"))
    program = "from zkfence_receivers import MySQLReceiver as R; print(R.migration(routines=True))"
    script = subprocess.check_output([sys.executable, "-c", program], cwd=sources, env=environment_for(sources))
    return script.decode().split("$$\n")[1:-1]


@pytest.fixture
def store(bench, old_script):
    for statement in old_script:
        bench.sql(statement)
    bench.sql("INSERT INTO numbers VALUES (0)")
    store = bench.open()
    store.protect("numbers", resource="r")
    return store


@pytest.fixture
def interrupted_steps(store, monkeypatch):
    """An iterator that upgrades the store, and yields after each statement that changes a routine or trigger."""
    real, seen = MySQLSession.run, set()

    def interrupt_after_new_step(session, statement, *parameters):
        cursor = real(session, statement, *parameters)
        if statement.startswith(("CREATE P", "CREATE TR", "CREATE OR", "DROP", "GRANT")) and statement not in seen:
            seen.add(statement)
            raise InterruptedError
        return cursor

    def steps():
        while outdated_routines(store):
            with contextlib.suppress(InterruptedError):
                store.migrate(routines=True)
            yield
        assert len(seen) > 5

    monkeypatch.setattr(MySQLSession, "run", interrupt_after_new_step)
    return steps()


def grants(bench):
    return set(bench.sql("SELECT user, routine_name, proc_priv FROM mysql.procs_priv WHERE db = DATABASE()"))


def test_check_warns_until_upgrade_and_old_release_does_not_downgrade(bench, store, old_script):
    result = run_command("check", bench.url())
    assert (result.status, "outdated: zkfence_floor_insert, zkfence_fence" in result.stdout + result.stderr) == (
        0,
        True,
    )
    store.migrate(routines=True)
    for statement in old_script:
        bench.sql(statement)
    result = run_command("check", bench.url())
    assert (result.status, "outdated" in result.stdout + result.stderr) == (0, False)


def test_every_changed_definition_has_a_version(old_script):
    old = {each.split()[5]: each for each in old_script if each.startswith(("CREATE PROCEDURE", "CREATE TRIGGER"))}
    for statement in MySQLReceiver.migration(routines=True).split("$$\n")[1:-1]:
        assert old.get(statement.split()[5], statement) == statement or "zkfence_v" in statement


def test_routine_of_later_release_is_kept(bench, store):
    bench.sql("ALTER PROCEDURE zkfence_fence COMMENT 'zkfence_v10'")
    store.migrate(routines=True)
    assert ("zkfence_v10",) in bench.sql(
        "SELECT routine_comment FROM information_schema.routines WHERE routine_schema = DATABASE()"
    )


def test_upgrade_under_load_keeps_grants_and_loses_no_write(bench, store):
    stop, committed = threading.Event(), []

    def call_fence(login):
        with bench.connect(**login) as connection:
            for token in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1)):
                try:
                    fence(connection, "r", token)
                    run(connection, UPDATE)
                    connection.commit()
                    committed.append(token)
                except pymysql.Error as error:
                    assert not bench.is_mariadb, error  # noqa: PT017
                    assert error.args[0] in (1305, 1370), error  # noqa: PT017
                    connection.rollback()

    with account(bench, *GRANTS) as login, ThreadPoolExecutor() as pool:
        before, caller = grants(bench), pool.submit(call_fence, login)
        try:
            eventually(lambda: committed or caller.done(), "the caller has started")
            list(pool.map(lambda each: each.migrate(routines=True), [store, bench.open()]))
            count = len(committed)
            eventually(lambda: len(committed) > count or caller.done(), "the caller continues")
        finally:
            stop.set()
        caller.result()
        assert (grants(bench), outdated_routines(store), bench.numbers) == (before, [], [len(committed)])


def test_upgrade_waits_for_another_that_has_dropped_a_routine(bench, store, monkeypatch):
    if bench.is_mariadb:
        pytest.skip("MariaDB replaces routines atomically")
    waiting = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%lock'"
    real, dropped, resume = MySQLSession.run, threading.Event(), threading.Event()

    def pause_after_first_drop(session, statement, *parameters):
        cursor = real(session, statement, *parameters)
        if statement == "DROP PROCEDURE IF EXISTS zkfence_fence" and not dropped.is_set():
            dropped.set()
            resume.wait()
        return cursor

    monkeypatch.setattr(MySQLSession, "run", pause_after_first_drop)
    with account(bench, *GRANTS), ThreadPoolExecutor() as pool:
        before, first = grants(bench), pool.submit(bench.open().migrate, routines=True)
        try:
            eventually(dropped.is_set, "the first upgrade has dropped the routine")
            second = pool.submit(store.migrate, routines=True)
            eventually(lambda: second.done() or bench.sql(waiting), "the second upgrade waits or has ended")
        finally:
            resume.set()
        first.result()
        second.result()
        assert grants(bench) == before


def test_upgrade_interrupted_at_every_step_stays_closed_and_keeps_grants(bench, store, interrupted_steps):
    store.claim("r", Grant(8))
    store._raise_floor("closed/", 2**63 - 1, all_upgraded=False)
    with account(bench, *GRANTS) as login, bench.connect() as connection:
        bench.sql(f"GRANT EXECUTE ON PROCEDURE zkfence_bypass TO {login['user']}@'127.0.0.1' WITH GRANT OPTION")
        before = grants(bench)
        for _ in interrupted_steps:
            for write in (
                functools.partial(run, connection, UPDATE),
                functools.partial(fence, connection, "r", 7),
                functools.partial(fence, connection, "new", 7, lock="closed/new"),
            ):
                with pytest.raises(pymysql.Error, match=r"3100[12]|1305"):
                    write()
                connection.rollback()
        assert grants(bench) == before


def test_marks_are_retired_after_every_step_of_upgrade(store, interrupted_steps):
    for token, _ in enumerate(interrupted_steps, 1):
        stale = stamp(token, lock="n/order-7")
        store.claim("order-7", stale)
        store._check_retirement(all_upgraded=False)
        store._raise_floor("n/order-", token + 1, all_upgraded=False)
        assert sum(store._retire("n/order-")) == 1
        with pytest.raises(StaleToken), store.transaction("order-7", stale):
            pass


def test_upgrade_gives_way_to_blocks_that_wait_for_each_other(bench, store):
    waiting = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'"

    def job(name):
        with store.transaction(name, Grant(7)):
            pass

    with ThreadPoolExecutor() as pool:
        with store.transaction("r", Grant(7)) as connection:
            upgrade = pool.submit(bench.open().migrate, routines=True)
            eventually(lambda: bench.sql(waiting), "the upgrade waits for the block")
            pool.submit(job, "other").result()
            run(connection, UPDATE)
        upgrade.result()
    assert (outdated_routines(store), bench.numbers) == ([], [1])


def test_current_schema_is_migrated_without_waiting_for_blocks(bench, store):
    store.migrate(routines=True)
    with store.transaction("r", Grant(7)) as connection:
        run(connection, UPDATE)
        run(connection, "UPDATE zkfence_outbox SET tries = 1")
        bench.open_with_short_lock_timeout().migrate(routines=True)


def test_owner_who_cannot_copy_grants_is_warned(bench, store):
    if bench.is_mariadb:
        pytest.skip("MariaDB keeps the grants itself")
    with (
        bench.setting("log_bin_trust_function_creators", 1),
        account(bench, f"ALL ON {bench.database}.*") as login,
        MySQLReceiver(lambda: bench.connect(**login)) as owner,
    ):
        with pytest.warns(UserWarning, match="mysql.procs_priv"):
            owner.migrate(routines=True)
        assert "zkfence_fence" in outdated_routines(store)
        with rejected():
            bench.sql(UPDATE)


@pytest.mark.parametrize("tables", ["resources", "floors", "resources, zkfence_resets, zkfence_floors, zkfence_outbox"])
def test_migrate_does_not_recreate_dropped_marks_or_floors(bench, store, tables):
    bench.sql(f"DROP TABLE zkfence_{tables}")
    for routines in (False, True):
        with pytest.raises(StoreFailed, match="was dropped"):
            store.migrate(routines=routines)
    with pytest.raises(StoreFailed):
        store.claim("r", Grant(7))
    for statement in store.migration(routines=True).split("$$\n")[1:-1]:
        bench.sql(statement)
    store.migrate(routines=True)
    store.claim("r", Grant(7))
