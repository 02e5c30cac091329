"""One service keeps exact books under each web server, while a third of its requests fail halfway."""

import contextlib
import itertools
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import urllib3

from tests.receivers.postgres.tools.bench import Bench
from tests.tools.programs import Program
from tests.tools.waiting import eventually

BOOKS = ["cash", "sales", "wages", "rent", "tax"]
STORES = ["postgres", "files"]
UWSGI = "--http-socket 127.0.0.1:0 --master --processes 2 --module books"
GUNICORN = "-m gunicorn books --preload --workers 2 --bind 127.0.0.1:0 --timeout 200 --no-control-socket"
UVICORN = "-m uvicorn books:asgi --workers 2 --port 0 --lifespan off --timeout-worker-healthcheck 200"
SERVERS = {
    "uwsgi": ["-c", "import pyuwsgi; pyuwsgi.run()", *UWSGI.split()],
    "gunicorn sync": GUNICORN.split(),
    "gunicorn threads": f"{GUNICORN} --threads 4".split(),
    "gunicorn gevent": f"{GUNICORN} --worker-class gevent".split(),
    "uvicorn": UVICORN.split(),
}


@pytest.fixture
def db(zkfence_postgres):
    with contextlib.closing(Bench(zkfence_postgres)) as bench:
        bench.sql("CREATE TABLE {}.books (name text PRIMARY KEY, debit integer[], credit integer[])")
        bench.sql("INSERT INTO {}.books SELECT unnest(%s::text[]), %s::integer[], %s::integer[]", BOOKS, [], [])
        yield bench


@pytest.mark.parametrize("server", SERVERS)
def test_books_are_exact(server, db, zkfence_ensemble, zkfence_namespace, tmp_path):
    journals = tmp_path / "journals"
    journals.mkdir()
    environment = {
        "ZKFENCE_ZK": zkfence_ensemble.hosts,
        "ZKFENCE_NAMESPACE": zkfence_namespace,
        "ZKFENCE_SESSION_TIMEOUT": "30s",
        "ZKFENCE_CONNECT_TIMEOUT": "60s",
        "DSN": f"{db.server.dsn} options=-csearch_path={db.schema}",
        "SCHEMA": db.schema,
        "JOURNALS": str(journals),
        "BOOKS": " ".join(BOOKS),
    }
    entries, workers = itertools.count(), set()
    booked = {(store, book): [] for store in STORES for book in BOOKS}

    def post(entry):
        store, book, outcome = STORES[entry % 2], BOOKS[entry % 5], "booked" if entry % 3 else "declined"
        url = f"http://127.0.0.1:{port}/{store}/{book}/{entry}/{outcome}"
        with urllib3.PoolManager(retries=False, timeout=120) as http:
            response = http.request("POST", url).data.decode()
        assert response.startswith(outcome), response
        workers.add(response.split()[1])
        if outcome == "booked":
            booked[store, book].append(entry)

    def both_workers_served():
        list(clients.map(post, itertools.islice(entries, 90)))
        return len(workers) >= 2

    with (
        Program(SERVERS[server], Path(__file__).with_name("tools"), environment, tmp_path / "server.log") as program,
        ThreadPoolExecutor(8) as clients,
    ):
        [port, *_] = program.wait_for(r"127\.0\.0\.1:([1-9]\d*)\s")
        eventually(lambda: accepts_connections(int(port)), "a worker listens", 120)
        eventually(both_workers_served, "both workers have served requests", 120)
        both_workers_served()

    for book, debit, credit in db.sql("SELECT * FROM {}.books"):
        assert sorted(debit) == sorted(credit) == sorted(booked["postgres", book])
        lines = (journals / book).read_text().splitlines()
        assert sorted(lines) == sorted(f"{entry} {entry}" for entry in booked["files", book])


def accepts_connections(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
