"""The changelog's lines let an application that queries during its import run blocks in forked workers."""

import re

import psycopg
import pytest

from zkfence_receivers import PostgresReceiver
from zkfence_receivers.testing import LocalPostgres

from ..tools.pages import ROOT, blocks
from ..tools.programs import Program

pytestmark = pytest.mark.slow

CHANGELOG = ROOT / "CHANGELOG.md"
ORMS = {
    "SQLAlchemy": """
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(DSN), pool_pre_ping=True)
engine.connect().close()
session = Session(engine)
""",
    "Django": """
import django.conf, django.db

options = psycopg.conninfo.conninfo_to_dict(DSN)
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
django.conf.settings.configure(DATABASES={"default": database | {"OPTIONS": options | {"pool": True}}})
django.setup()
session = django.db.connection
session.pool.open(wait=True)  # its threads must be idle at the fork
session.ensure_connection()
""",
}
HEAD = """
import os, celery.signals, psycopg
from concurrent.futures import ProcessPoolExecutor
from zkfence_receivers import PostgresReceiver, ReceiverError
from zkfence_receivers.conformance import Grant

DSN = os.environ["DSN"]
store = PostgresReceiver(DSN)
app = celery.Celery(broker=os.environ["BROKER_URL"])

def job(*_):
    try:
        with store.transaction(f"job-{os.getpid()}", Grant(1), session):
            pass
        print("the job has committed", flush=True)
    except ReceiverError as error:
        print(f"the job has failed: {error}", flush=True)

app.task(job, name="job")
post_worker_init = lambda worker: job()
"""
MAIN = """
if __name__ == "__main__":
    with ProcessPoolExecutor(1) as pool:
        pool.submit(job).result()
"""
SERVERS = {
    "A default process pool": "service.py",
    "`gunicorn --preload`": "-m gunicorn service:job --preload --config python:service --bind 127.0.0.1:0",
    "Celery": "-m celery -A service worker --concurrency=1 --without-gossip --without-mingle",
}


@pytest.fixture(scope="module")
def dsn():
    with LocalPostgres() as server:
        with PostgresReceiver(server.dsn) as store:
            store.migrate()
        yield server.dsn


def result_of_job(dsn, redis_server, tmp_path, server, *lines):
    from celery import Celery

    (tmp_path / "service.py").write_text("\n".join([HEAD, *lines, MAIN]))
    broker = f"redis://{redis_server}"
    if server == "Celery":
        with Celery(broker=broker) as tasks:
            tasks.send_task("job")
    with psycopg.connect(dsn) as connection:
        connection.execute("DELETE FROM zkfence.marks")  # a process id can recur

    environment = {"DSN": dsn, "BROKER_URL": broker, "HOME": str(tmp_path)}  # gunicorn creates a control socket there
    with Program(SERVERS[server].split(), tmp_path, environment, tmp_path / "log") as program:
        [result] = program.wait_for("the job has (.*)")
    return result


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("orm", ORMS)
@pytest.mark.parametrize("server", SERVERS)
def test_child_is_refused_until_the_lines_are_added(dsn, redis_server, tmp_path, server, orm, is_closed):
    [function] = [block.code for block in blocks(CHANGELOG) if f"close_connections():  # {orm}" in block.code]
    [call] = re.findall(rf"^\| {server} \| `(.*?)`", CHANGELOG.read_text(), re.MULTILINE)
    result = result_of_job(dsn, redis_server, tmp_path, server, ORMS[orm], function, call * is_closed)
    assert result == "committed" if is_closed else "another process shares this connection" in result


@pytest.mark.parametrize("server", SERVERS)
def test_child_works_if_a_fork_hook_replaces_its_pool(dsn, redis_server, tmp_path, server):
    [hook] = [block.code for block in blocks(CHANGELOG) if "register_at_fork" in block.code]
    assert result_of_job(dsn, redis_server, tmp_path, server, ORMS["SQLAlchemy"], hook) == "committed"
