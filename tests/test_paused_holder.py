"""A paused process loses its lock, and cannot overwrite or read its successor's data when it resumes."""

import contextlib
import json
import subprocess
import sys
from types import SimpleNamespace

import pytest

import zkfence
from tests.tools import paused_worker
from tests.tools.fresh_servers import zookeeper as zookeeper
from tests.tools.sessions import end_session
from tests.tools.waiting import TIMEOUT
from zkfence.testing import Zombie
from zkfence_receivers import open_receiver


@pytest.fixture
def urls(tmp_path, zkfence_redis, zkfence_postgres, zkfence_postgres_store):
    postgres = f"postgresql://postgres:{zkfence_postgres.password}@{zkfence_postgres.host}:{zkfence_postgres.port}"
    return [str(tmp_path), zkfence_redis.url, f"{postgres}/postgres"]


@pytest.mark.parametrize("kind", paused_worker.HOLD)
def test_stores_reject_paused_holder(kind, urls, zookeeper, zkfence_ensemble, zkfence_namespace):
    resource = zkfence_namespace.removeprefix("/")
    command = [sys.executable, paused_worker.__file__, zookeeper, kind, resource, *urls]
    with contextlib.ExitStack() as stack:
        worker = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        stack.callback(worker.kill)
        session_id, password = json.loads(worker.stdout.readline())
        zombie = Zombie(worker)
        zombie.pause()
        # Expire the session explicitly. A timeout short enough to wait for could also pass on a busy machine.
        end_session(SimpleNamespace(client_id=(session_id, bytes.fromhex(password))), zkfence_ensemble.hosts)

        zk = stack.enter_context(zkfence.connect(zookeeper, session_timeout=60))
        grant = stack.enter_context(paused_worker.HOLD["writer" if kind == "reader" else kind](zk))
        reports = [stack.enter_context(open_receiver(url)).claim(resource, grant) for url in urls]
        for report in reports:
            report.write(b"new")
        zombie.resume()
        errors = json.loads(worker.communicate(b"\n", TIMEOUT)[0])

        assert [report.read() for report in reports] == [b"new"] * len(urls)
    # A grant may notice the loss before it sends the request. A delegate cannot, so only the store can reject it.
    assert set(errors["grant"]) <= {"LockLost", "StaleToken"}
    assert errors["delegate"] == ["StaleToken"] * len(urls)
