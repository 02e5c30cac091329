"""``migrate()`` and ``check`` after a failed load, an altered table, or the loss of the definer's account."""

import pymysql
import pytest

from tests.cli.tools.receiver_command import run as run_command
from tests.tools.tiers import slow
from zkfence_receivers import StaleToken, StoreFailed, UnsafeStore
from zkfence_receivers.conformance import Grant

from .tools.bench import add
from .tools.guard import account, client, fence


@pytest.fixture
def store(bench):
    store = bench.open()
    store.migrate(routines=True)
    store.protect("numbers", resource="r")
    return store


def empty(bench):
    bench.sql(f"DROP DATABASE {bench.database}")
    bench.sql(f"CREATE DATABASE {bench.database}")
    bench.connection.select_db(bench.database)


@pytest.mark.slow
@pytest.mark.parametrize(
    "stop",
    [
        "Table structure for table `zkfence_bypass",
        "Table structure for table `zkfence_floors`",
        "Dumping data for table `zkfence_resources`",
    ],
)
@pytest.mark.parametrize("triggers", [True, False])
def test_migrate_rejects_load_that_stopped_before_the_marks(bench, store, stop, triggers):
    store.claim("r", Grant(8))
    dump = client(bench, "--triggers" if triggers else "--skip-triggers", program="mysqldump").stdout
    empty(bench)
    end = dump.index(stop) if triggers else dump.rindex(stop)  # without triggers, one table must be the evidence
    assert client(bench, script=dump[:end]).returncode == 0
    for routines in (False, True):
        with pytest.raises(StoreFailed, match="a load stopped"):
            bench.open().migrate(routines=routines)
    with pytest.raises((StoreFailed, UnsafeStore), match=r"load|routines are missing"):
        bench.open().check()


def test_migrate_does_not_replace_dropped_marks(bench):
    bench.sql("DROP TABLE zkfence_resources")
    with pytest.raises(StoreFailed, match="zkfence_resources was dropped"):
        bench.open().migrate()
    assert bench.sql("SHOW TABLES LIKE 'zkfence_resources'") == ()


@pytest.mark.parametrize("table", ["zkfence_floors", "zkfence_retirements"])
def test_migrate_does_not_replace_missing_floors_or_retirements(bench, store, table):
    """A load that stops among the marks has not created zkfence_retirements, which follows them in a dump."""
    bench.sql(f"DROP TABLE {table}")
    with pytest.raises(StoreFailed, match=f"{table} was dropped, or a load stopped"):
        store.migrate(routines=True)
    assert bench.sql("SHOW TABLES LIKE %s", table) == ()


def test_migrate_does_not_create_marks_if_only_a_protected_table_remains(bench, store):
    """A load leaves this state if it stops before the receiver's first table."""
    for [table] in bench.sql("SHOW TABLES LIKE 'zkfence%'"):
        bench.sql(f"DROP TABLE {table}")
    for [name] in bench.sql("SELECT routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()"):
        bench.sql(f"DROP PROCEDURE {name}")
    with pytest.raises(StoreFailed, match="zkfence_resources was dropped, or a load stopped"):
        store.migrate()
    assert bench.sql("SHOW TABLES") == (("numbers",),)


@pytest.mark.slow
def test_first_migration_can_stop_after_any_statement(bench):
    empty(bench)
    store = bench.open()
    for statement in store.migration(routines=True).split("$$\n")[1:-1]:
        bench.sql(statement)
        store.migrate()
    store.migrate(routines=True)


@pytest.mark.parametrize("table", ["floors", *slow("retirements", "outbox", "bypass_words")])
def test_check_rejects_engine_without_transactions(bench, store, table):
    if table == "outbox":
        bench.sql("ALTER TABLE zkfence_outbox DROP KEY failed")  # too long for some MyISAM builds
    bench.sql(f"ALTER TABLE zkfence_{table} ENGINE = MyISAM")
    result = run_command("check", bench.url())
    assert (result.status, f"zkfence_{table}" in result.stdout + result.stderr) == (1, True)
    bench.sql(f"ALTER TABLE zkfence_{table} ENGINE = InnoDB")
    store.check()


def test_check_rejects_versioned_marks(bench, store):
    if not bench.is_mariadb:
        pytest.skip("only MariaDB has system versioning")
    bench.sql("ALTER TABLE zkfence_resources ADD SYSTEM VERSIONING")
    with pytest.raises(StoreFailed, match="DROP SYSTEM VERSIONING"):
        store.check()
    bench.sql("ALTER TABLE zkfence_resources DROP SYSTEM VERSIONING")
    store.check()


def test_marks_without_primary_key_admit_nobody(bench, store):
    """Every request would insert a mark of its own."""
    store.claim("r", Grant(8))
    bench.sql("ALTER TABLE zkfence_resources DROP PRIMARY KEY")
    with pytest.raises(UnsafeStore, match="ADD PRIMARY KEY"), bench.open().transaction("r", Grant(7)):
        pass
    for operation in lambda: store.claim("new", Grant(7)), store.check:
        with pytest.raises(UnsafeStore, match="ADD PRIMARY KEY"):
            operation()
    bench.sql("START TRANSACTION")
    with pytest.raises(pymysql.Error, match="PRIMARY"):
        fence(bench.connection, "new", 7)
    bench.sql("ROLLBACK")
    bench.sql("ALTER TABLE zkfence_resources ADD PRIMARY KEY (resource)")
    store.check()
    with pytest.raises(StaleToken), store.transaction("r", Grant(7)):
        pass


def test_migrate_rejects_triggers_that_stayed_on_renamed_marks(bench, store):
    bench.sql("CREATE TABLE rebuilt LIKE zkfence_resources")
    bench.sql("RENAME TABLE zkfence_resources TO previous, rebuilt TO zkfence_resources")
    for operation in lambda: store.migrate(routines=True), store.check:
        with pytest.raises(StoreFailed, match="still on the table previous"):
            operation()
    bench.sql("DROP TABLE previous")
    store.migrate(routines=True)
    store._check_retirement(all_upgraded=False)


@pytest.mark.parametrize("loss", ["DROP USER", *slow("REVOKE ALL PRIVILEGES, GRANT OPTION FROM")])
def test_lost_definer_is_reported_until_account_is_restored(bench, loss):
    definer, everything = f"a{bench.database}@'127.0.0.1'", f"ALL ON {bench.database}.*"
    bench.sql(f"CREATE USER {definer} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT {everything} TO {definer}")
    with bench.setting("log_bin_trust_function_creators", 1):
        admin = bench.open(lambda: bench.connect(user=f"a{bench.database}", password="secret"))
        admin.migrate(routines=True)
        admin.protect("numbers", resource="r")
        admin.close()
    bench.sql(f"{loss} {definer}")
    with account(bench, "SELECT, INSERT, UPDATE, CREATE ON *") as login:
        worker = bench.open(lambda: bench.connect(**login))
        for each in (worker, bench.open()):
            with pytest.raises(StoreFailed, match="definer"), each.transaction("r", Grant(7)):
                pass
        with pytest.raises(StoreFailed, match=f"definer.*a{bench.database}"):
            bench.open().migrate(routines=True)

        bench.sql(f"CREATE USER IF NOT EXISTS {definer} ACCOUNT LOCK")
        bench.sql(f"ALTER USER {definer} ACCOUNT LOCK")
        bench.sql(f"GRANT {everything} TO {definer}")
        bench.open().migrate(routines=True)
        with bench.open(lambda: bench.connect(**login)).transaction("r", Grant(7)) as connection:
            add(connection, 1)
    bench.sql(f"DROP USER {definer}")
    assert bench.numbers == [1]
