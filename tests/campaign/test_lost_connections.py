"""A workload survives a connection that is lost during its own SQL, because any exit counts as a violation."""

from contextlib import ExitStack

import psycopg
import pytest

from campaign._programs import BANKING, PROGRAMS, VALUES, _bank, _ledgers
from campaign._programs._journal import Journal
from campaign._worker_options import WorkerOptions
from tests.compat.tools.places import Postgres
from tests.tools.pages import ROOT
from tests.tools.programs import Program
from tests.tools.waiting import eventually
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import PostgresReceiver

FAIL_FIRST_INSERT = """
CREATE SEQUENCE inserts;
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {fault}; RETURN NULL; END $$;
CREATE TRIGGER fail AFTER INSERT ON {table} WHEN (nextval('inserts') = 1) EXECUTE FUNCTION fail()
"""


@pytest.fixture
def start(zkfence_postgres, tmp_path):
    def start(program, fault):
        (database := Postgres(zkfence_postgres)).make()
        options = WorkerOptions(zookeeper.hosts, 30, {"postgres": database.url}, str(tmp_path), f"{tmp_path}/history")
        with PostgresReceiver(database.url) as store:
            store.migrate()
        _bank.create(options, "postgres", triggers=True)
        _ledgers.create(options, program)
        with psycopg.connect(database.url) as connection:
            table = "postings" if program in BANKING else "entries"
            connection.execute(FAIL_FIRST_INSERT.format(fault=fault, table=table))
        (journal := Journal(tmp_path, program)).create()
        command = ["-m", "campaign._programs", options.save(tmp_path / "options"), f"{program}-1"]
        return stack.enter_context(Program(command, ROOT, {}, tmp_path / "log")), journal

    with MemoryZooKeeper() as zookeeper, ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    "program", sorted({name for name, store in PROGRAMS.items() if store == "postgres"} - {*VALUES})
)
def test_worker_continues_after_lost_connection(start, program):
    _, journal = start(program, "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60)")
    eventually(lambda: {"unknown", "acknowledged"} <= {each.event for each in journal.read()}, "a later job succeeds")


def test_orders_worker_exits_after_any_other_driver_error(start):
    worker, _ = start("orders", "RAISE disk_full")
    assert worker.wait() == 1
    assert "DiskFull" in worker.log
