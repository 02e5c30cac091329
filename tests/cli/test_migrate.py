"""Tests for `zkfence receiver migrate`, and for the warning of `check` about outdated PostgreSQL functions."""

import contextlib
import json
import sqlite3

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from zkfence_receivers import Outbox, PostgresReceiver, SqliteReceiver, StoreFailed, open_receiver
from zkfence_receivers.conformance import Grant

from ..receivers.mysql.tools import bench as mysql_bench
from ..receivers.mysql.tools.guard import account
from ..receivers.postgres.tools import bench as postgres_bench
from ..tools.tiers import slow
from .tools.receiver_command import run


@pytest.fixture
def postgres(zkfence_postgres):
    with contextlib.closing(postgres_bench.Bench(zkfence_postgres)) as bench:
        bench.url = postgres_url(bench, "postgres")
        yield bench
        bench.sql("DROP SCHEMA IF EXISTS {} CASCADE")


@pytest.fixture
def mysql(zkfence_mariadb):
    with contextlib.closing(mysql_bench.Bench(zkfence_mariadb)) as bench:
        yield bench


def postgres_url(bench, user):
    server = bench.server
    return f"postgresql://{user}:{server.password}@{server.host}:{server.port}/postgres?schema={bench.schema}"


def mysql_url(bench, login):
    return f"mysql://{login['user']}:{login['password']}@127.0.0.1:{bench.server.port}/{bench.database}"


def outdated(url):
    result = run("check", url, "--json")
    assert result.status == 0, result.stderr
    return " ".join(each for each in json.loads(result.stdout)["warnings"] if "outdated" in each)


def failure(*arguments, status=1):
    result = run("migrate", *arguments)
    assert (result.status, result.stdout) == (status, ""), result.stderr
    return " ".join(result.stderr.split())


def follow_advice_for_missing_tables(url):
    assert "zkfence receiver migrate STORE" in run("check", url).stdout
    with open_receiver(url) as store:
        with pytest.raises(StoreFailed, match="zkfence receiver migrate STORE"):
            store.claim("report", Grant(1))
        created = run("migrate", url).stdout
        assert [text in created for text in ("Created a new, empty", "Workers need", "backup job needs")] == 3 * [True]
        store.claim("report", Grant(1)).write(b"kept")
        repeated = run("migrate", url)
        assert (repeated.status, store.claim("report", Grant(2)).read()) == (0, b"kept")
    assert (not outdated(url), "already current" in repeated.stdout) == (True, True)
    return repeated.stdout


def test_postgres_is_migrated_in_the_schema_of_the_url(postgres):
    postgres.sql("DROP SCHEMA {} CASCADE")
    assert "outdated" not in run("check", postgres.url).stdout
    assert postgres.schema in follow_advice_for_missing_tables(postgres.url)


def test_mysql_gets_routines_only_on_request(mysql):
    mysql.sql("DROP TABLE zkfence_resources, zkfence_resets, zkfence_outbox")
    assert "--routines" in follow_advice_for_missing_tables(mysql.url())
    protect = "protect", mysql.url(), "numbers", "--resource", "numbers"
    assert "migrate STORE --routines" in run(*protect).stderr
    assert run("migrate", mysql.url(), "--routines").stdout.startswith("Upgraded")
    assert "already current" in run("migrate", mysql.url(), "--routines").stdout
    assert run(*protect).status == 0


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("redis://127.0.0.1:1", "redis deploy"),
        ("http://127.0.0.1:1", "that database's URL"),
        ("s3://bucket/prefix?endpoint_url=http://127.0.0.1:1", "nothing to migrate"),
        ("shop.db --grant worker", "only for PostgreSQL"),
        ("mysql://127.0.0.1:1/shop --grant worker", "only for PostgreSQL"),
        (".", "nothing to migrate"),
        ("postgresql://127.0.0.1:1/shop --routines", "only for MariaDB and MySQL"),
    ],
)
def test_unsuitable_store_is_rejected_without_opening_it(arguments, advice, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert advice in failure(*arguments.split(), status=2)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_postgres_worker_sees_outdated_functions_but_cannot_migrate(postgres):
    url = postgres_url(postgres, postgres.schema)
    postgres.sql(f"CREATE ROLE {postgres.schema} LOGIN PASSWORD '{postgres.server.password}'")
    postgres.sql(f"GRANT USAGE ON SCHEMA {{}} TO {postgres.schema}")
    postgres.sql(f"GRANT SELECT, INSERT, UPDATE ON {{}}.marks, {{}}.data TO {postgres.schema}")
    assert not outdated(url)
    postgres.sql("DROP FUNCTION {}.bypass")
    assert outdated(url).startswith("outdated: bypass. Run `zkfence receiver migrate STORE`")
    assert "as an administrator" in failure(url)
    assert "CREATE on the database" in failure(f"{url}_new")
    assert run("migrate", postgres.url).status == 0
    assert not outdated(url)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "is_outdated"),
    [
        ("RETURN NULL; END $$", "RETURN new; END $$", True),
        ("RETURN NULL; END $$", "RETURN new; -- zkfence_v99\nEND $$", False),
        ("\n", "\r\n", False),
        ("  -- an assignment is cheaper than PERFORM\n", "\n", False),
    ],
    ids=["earlier release", "later release", "other line ends", "removed comment"],
)
def test_only_older_postgres_functions_are_outdated(postgres, old, new, is_outdated):
    migration = PostgresReceiver.migration(schema=postgres.schema)
    assert old in migration
    postgres.connection.execute(migration.replace(old, new))
    assert bool(outdated(postgres.url)) == is_outdated
    assert run("migrate", postgres.url).stdout.startswith("Upgraded")


@pytest.mark.slow
def test_functions_are_compared_in_a_schema_with_an_unusual_name(postgres):
    url = f"{postgres.url}%20%C3%BC%22.x--%25"
    assert run("migrate", url).status == 0
    assert not outdated(url)
    schema = f'"{postgres.schema} ü"".x--%"'
    postgres.connection.execute(f"DROP FUNCTION {schema}.bypass")
    assert outdated(url).startswith("outdated: bypass.")
    postgres.connection.execute(f"DROP SCHEMA {schema} CASCADE")
    assert "dollar quote" in failure(f"{postgres.url}$$")


@pytest.mark.slow
def test_dropped_marks_are_not_recreated(postgres, mysql):
    postgres.sql("DROP TABLE {}.marks CASCADE")
    mysql.sql("DROP TABLE zkfence_resources")
    for url in postgres.url, mysql.url():
        assert "was dropped" in failure(url)


@pytest.mark.slow
def test_mysql_worker_is_told_the_missing_privilege(mysql):
    with account(mysql, f"SELECT, INSERT, UPDATE ON {mysql.database}.*") as login:
        assert "needs CREATE on the database" in failure(mysql_url(mysql, login))
        assert "CREATE ROUTINE" in failure(mysql_url(mysql, login), "--routines")
    with account(mysql, f"CREATE, SELECT, INSERT, UPDATE ON {mysql.database}.*") as login:
        assert "CREATE ROUTINE" in failure(mysql_url(mysql, login), "--routines")


@pytest.mark.slow
def test_migration_fails_if_it_must_keep_outdated_mysql_routines(mysql):
    assert run("migrate", mysql.url(), "--routines").status == 0
    mysql.sql("ALTER PROCEDURE zkfence_fence COMMENT 'zkfence_v1'")
    with account(mysql, f"CREATE, CREATE ROUTINE, ALTER ROUTINE, EXECUTE, TRIGGER ON {mysql.database}.*") as login:
        assert "lacks SELECT" in failure(mysql_url(mysql, login), "--routines")
    assert "migrate STORE --routines" in outdated(mysql.url())
    assert run("migrate", mysql.url(), "--routines").status == 0
    assert not outdated(mysql.url())


@pytest.mark.slow
def test_missing_database_is_named(postgres, mysql):
    for url in (
        make_conninfo(postgres.server.dsn, dbname="misspelt"),
        mysql.server.url_at(mysql.server.port, "misspelt"),
    ):
        message = failure(url)
        assert ("misspelt" in message, "receiver migrate" in message) == (True, False), message


def test_sqlite_needs_no_migration(tmp_path):
    file = tmp_path / "shop.db"
    assert (run("migrate", str(file)).status, file.exists()) == (0, False)
    SqliteReceiver(file).close()
    assert "needs no migration" in run("migrate", str(file)).stdout


def test_granted_role_can_work_whatever_its_name(postgres):
    role = f'{postgres.schema}"; %s {{0}} --ü'
    postgres.sql("DROP SCHEMA {} CASCADE")
    for unknown in role, "public", "":
        assert "does not exist" in failure(postgres.url, "--grant", unknown)
    create = sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(sql.Identifier(role), postgres.server.password)
    postgres.connection.execute(create)
    assert run("migrate", postgres.url, "--grant", "unknown", "--grant", role).status == 2
    created = run("migrate", postgres.url, "--grant", role).stdout
    assert (created.startswith("Created"), "Workers need" in created) == (True, False)
    with PostgresReceiver(make_conninfo(postgres.server.dsn, user=role), schema=postgres.schema) as store:
        assert store.check() == "verified"
        (handle := store.claim("report", Grant(1))).write(b"1")
        handle.write(b"2")
        with handle.transaction() as connection:
            Outbox(store).add(connection, "report", b"mail")
        Outbox(store).relay([], print)  # checks the relay's privileges
        assert handle.delete()
    query = "SELECT table_name, privilege_type FROM information_schema.table_privileges WHERE grantee = %s"
    needed = {(table, each) for table in ("marks", "data", "outbox") for each in ("SELECT", "INSERT", "UPDATE")}
    assert set(postgres.sql(query, role)) == needed | {("data", "DELETE")}  # deleting a mark would admit stale holders


@pytest.mark.slow
def test_grant_fails_if_the_administrator_cannot_give_access_to_the_schema(postgres):
    admin, worker = f"{postgres.schema}_admin", f"{postgres.schema}_worker"
    postgres.sql(f"CREATE ROLE {admin} LOGIN PASSWORD '{postgres.server.password}'; CREATE ROLE {worker}")
    postgres.sql(f"DROP SCHEMA {{}} CASCADE; CREATE SCHEMA {{}}; GRANT USAGE, CREATE ON SCHEMA {{}} TO {admin}")
    assert "must still grant USAGE" in failure(postgres_url(postgres, admin), "--grant", worker)


@pytest.mark.parametrize("name", ["marks", *slow("data", "floors", "outbox", "resets", "unfenced_writes")])
@pytest.mark.parametrize("definition", ["TABLE {} (id integer, resource text)", *slow("VIEW {} AS SELECT 1 AS id")])
def test_own_postgres_table_with_our_name_is_refused(postgres, name, definition):
    table = f"{postgres.schema}.{name}"
    postgres.sql(f"DROP SCHEMA {{}} CASCADE; CREATE SCHEMA {{}}; CREATE {definition.format(table)}")
    message = failure(postgres.url)
    assert (f"{table} has the name" in message, "backup" in message) == (True, False)
    assert "Restore a backup" not in run("check", postgres.url).stdout
    postgres.sql(f"DROP {definition.split()[0]} {table}; DROP SCHEMA {{}}")  # fails unless the schema is empty


@pytest.mark.parametrize("name", ["outbox", *slow("resources", "resets", "floors", "unfenced_writes")])
def test_own_mysql_table_with_our_name_is_refused(mysql, name):
    mysql.sql("DROP TABLE zkfence_resources, zkfence_resets, zkfence_outbox")
    mysql.sql(f"CREATE TABLE zkfence_{name} (id integer, resource text)")
    assert f"needs the name zkfence_{name}" in failure(mysql.url())
    mysql.sql(f"RENAME TABLE zkfence_{name} TO own")
    assert run("migrate", mysql.url()).stdout.startswith("Created")


@pytest.mark.parametrize("name", ["format", "marks", "DATA", "resets", "floors", "outbox"])
def test_own_sqlite_table_with_our_name_is_refused(tmp_path, name):
    file = tmp_path / "shop.db"
    with contextlib.closing(sqlite3.connect(file)) as database:
        database.execute(f"CREATE TABLE zkfence_{name} (id integer, resource text)")
        assert f"needs the name zkfence_{name.lower()}" in failure(str(file))
        with pytest.raises(StoreFailed, match="If it is yours, rename it"):
            SqliteReceiver(file)
        assert database.execute("SELECT count(*) FROM sqlite_master").fetchone() == (1,)


@pytest.mark.slow
def test_our_tables_may_have_additional_columns(postgres, mysql):
    postgres.sql("ALTER TABLE {}.outbox ADD note text")
    mysql.sql("ALTER TABLE zkfence_outbox ADD note text")
    for url in postgres.url, mysql.url():
        assert "already current" in run("migrate", url).stdout


@pytest.mark.slow
def test_wrong_password_is_reported_as_a_failed_login(postgres, mysql):
    for url in (
        make_conninfo(postgres.server.dsn, password="wrong"),
        mysql_url(mysql, {"user": "root", "password": "wrong"}),
    ):
        assert failure(url).startswith("StoreFailed: could not connect or log in")


@pytest.mark.slow
def test_migration_behind_an_open_one_says_so_and_times_out(postgres):
    with postgres.server.connect() as other:
        other.execute(PostgresReceiver.migration(schema=postgres.schema))
        message = failure(f"{postgres.url}&lock_timeout=5&idle_timeout=1")
    assert ("Still waiting" in message, "when the other migration" in message) == (True, True)
    assert "already current" in run("migrate", postgres.url).stdout
