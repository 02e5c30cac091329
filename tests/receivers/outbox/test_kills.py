"""Outbox delivery while workers and relays are killed at random.

Every committed entry must take effect exactly once on a server that deduplicates by idempotency key.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble

from .tools.databases import Database

pytestmark = pytest.mark.slow

KILL_RUNNER = Path(__file__).parent / "tools" / "kill_runner.py"


class RecordingServer(ThreadingHTTPServer):
    """An HTTP server that records the numbers it receives for each order.

    The ``once`` attribute is deduplicated by idempotency key. The ``each`` attribute includes duplicates.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.once: dict[str, list[int]] = defaultdict(list)
        self.each: dict[str, list[int]] = defaultdict(list)
        self.keys: set[str] = set()
        self.lock = threading.Lock()

    def handle_error(self, *ignored: object) -> None:
        """Ignore errors from responding to a killed client."""


class Handler(BaseHTTPRequestHandler):
    server: RecordingServer

    def do_POST(self) -> None:
        order, key = self.path[1:], self.headers["Idempotency-Key"]
        number = int(self.rfile.read(int(self.headers["Content-Length"])))
        with self.server.lock:
            self.server.each[order].append(number)
            if key not in self.server.keys:
                self.server.keys.add(key)
                self.server.once[order].append(number)
        time.sleep(0.02)  # Simulate latency, so that a relay can be killed during the call.
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{order} {number}".encode())

    def log_message(self, *ignored: object) -> None: ...


@pytest.fixture
def destination() -> Iterator[RecordingServer]:
    with RecordingServer() as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("kills", [5, pytest.param(200, marks=[pytest.mark.long, pytest.mark.timeout(1800)])])
def test_committed_entries_take_effect_exactly_once_despite_kills(
    kills: int,
    database: Database,
    destination: RecordingServer,
    zkfence_ensemble: LocalEnsemble,
    zkfence_namespace: str,
) -> None:
    with zkfence_ensemble.client() as zk:
        zk.create(zkfence_namespace)
    url = f"http://127.0.0.1:{destination.server_port}"
    arguments = [
        type(database).__name__.lower(),
        database.address,
        zkfence_ensemble.hosts + zkfence_namespace,
        url,
        str(kills),
    ]
    with subprocess.Popen([sys.executable, KILL_RUNNER, *arguments], start_new_session=True) as runner:
        try:
            assert runner.wait() == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(runner.pid, signal.SIGKILL)

    committed = defaultdict(list)
    for order, number in database.sql("SELECT resource, n FROM numbers ORDER BY n"):
        committed[order].append(number)
    assert destination.once == committed
    for number, answer in database.sql("SELECT body, answer FROM {outbox}"):
        assert re.fullmatch(rb"order-\d %s" % number, answer)
    entries, calls = (sum(map(len, orders.values())) for orders in (destination.once, destination.each))
    print(f"{kills} kills, {entries} entries, {calls - entries} of them sent twice")
