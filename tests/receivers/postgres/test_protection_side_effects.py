"""Protection changes nothing else: session state, readiness probes and the spelling of keys."""

import pytest

from tests.cli.tools.receiver_command import run
from tests.tools.postgres_url import postgres_url

from .tools.bench import Bench
from .tools.guard import fenced, rejected


def test_audit_mode_keeps_lastval_and_orders_its_records(bench: Bench) -> None:
    bench.sql("CREATE TABLE {}.orders (id integer GENERATED ALWAYS AS IDENTITY (START 500))")
    bench.open().protect(bench.qualify("{}.orders"), resource="order-{id}", audit=True)
    for expected in 500, 501:
        bench.sql("INSERT INTO {}.orders DEFAULT VALUES")
        assert bench.sql("SELECT lastval()") == [(expected,)]
    assert bench.sql("SELECT resource FROM {}.unfenced_writes ORDER BY id") == [("order-500",), ("order-501",)]


def test_new_partition_only_warns_unless_its_rows_are_unprotected(bench: Bench) -> None:
    bench.sql("CREATE TABLE {}.parts (id integer) PARTITION BY LIST (id)")
    bench.open().protect(bench.qualify("{}.parts"), resource="part-{id}")
    bench.sql("CREATE TABLE {}.late PARTITION OF {}.parts DEFAULT")
    check = ("check", postgres_url(bench.server.dsn, schema=bench.schema))
    result = run(*check)
    assert (result.status, "WARNING" in result.stdout, "TRUNCATE" in result.stdout) == (0, True, True)
    bench.sql("ALTER TABLE {}.late DISABLE TRIGGER zkfence_update")
    assert run(*check).status == 1


@pytest.mark.parametrize(
    ("columns", "value", "key"),
    [
        ('"The ""key" date', "2027-01-31", "2027-01-31"),
        ('"The ""key" char(5)', "ab", "ab"),
        (
            'created timestamptz, "The ""key" date GENERATED ALWAYS AS ((created AT TIME ZONE \'UTC\')::date) STORED',
            "2027-01-31 23:30+00",
            "2027-01-31",
        ),
    ],
)
def test_key_is_spelled_the_same_in_every_session(bench: Bench, columns: str, value: str, key: str) -> None:
    bench.sql(f"CREATE TABLE {{}}.totals ({columns})")
    bench.open().protect(bench.qualify("{}.totals"), resource='total-{The "key}')
    bench.sql("SET DateStyle = 'German'; SET TimeZone = 'Asia/Tokyo'")
    for statement in f"INSERT INTO {{}}.totals VALUES ('{value}')", "DELETE FROM {}.totals":
        with rejected(match=f"'total-{key}'"):
            bench.sql(statement)
        with fenced(bench, f"total-{key}"):
            bench.sql(statement)
