"""Tests for `zkfence receiver migrate`, and for the warning of `check` about outdated PostgreSQL functions."""

import contextlib
import json

import pytest
from psycopg.conninfo import make_conninfo

from zkfence_receivers import PostgresReceiver, StoreFailed, open_receiver
from zkfence_receivers.conformance import Grant

from ..receivers.mysql.tools import bench as mysql_bench
from ..receivers.mysql.tools.guard import account
from ..receivers.postgres.tools import bench as postgres_bench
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
        assert run("migrate", url).status == 0
        store.claim("report", Grant(1)).write(b"kept")
        repeated = run("migrate", url)
        assert (repeated.status, store.claim("report", Grant(2)).read()) == (0, b"kept")
    assert not outdated(url)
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
    assert run("migrate", mysql.url(), "--routines").status == 0
    assert run(*protect).status == 0


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("redis://127.0.0.1:1", "redis deploy"),
        ("http://127.0.0.1:1", "that database's URL"),
        ("s3://bucket/prefix?endpoint_url=http://127.0.0.1:1", "nothing to migrate"),
        ("shop.db", "SQLite database themselves"),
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
