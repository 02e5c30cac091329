"""Workers of two releases share one function library, during an upgrade and after a rollback."""

import re
import subprocess
import sys

from zkfence_receivers._redis._library import REVISION
from zkfence_receivers.testing import LocalRedis

from .tools.baselines import LAST_RELEASE, TOP, environment_for

WORKER = """
import sys
from zkfence_receivers import StaleToken, StoreFailed, open_receiver
from zkfence_receivers.conformance import Grant

def count(handle, step):
    with handle.pipeline() as pipe:
        for field in range(300):
            pipe.hincrby(handle.key("pages"), str(field), 1)
        pipe.hincrby(handle.key("pages"), "jobs", step)
    return pipe.results[0]

with open_receiver(sys.argv[1]) as store:
    for token in map(int, sys.stdin):
        try:
            handle = store.claim("site", Grant(token))
            count(handle, "not a number")
        except StaleToken:
            print("stale", flush=True)
        except StoreFailed:
            print(count(handle, 1), flush=True)
"""


def test_pipelines_stay_atomic_and_fenced_through_an_upgrade_and_a_rollback(old_sources):
    def start(sources):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = [sys.executable, "-c", WORKER, server.url]
        return subprocess.Popen(command, cwd=sources, env=environment_for(sources), **pipes)

    def job(worker, token):
        print(token, file=worker.stdin, flush=True)
        return worker.stdout.readline().strip()

    def revision():
        return int(re.search(r"-- revision (\d+)", str(client.function_list(withcode=True)))[1])

    with LocalRedis() as server, server.client() as client:
        with start(old_sources(LAST_RELEASE)) as old, start(TOP) as new:
            assert [job(old, 1), job(new, 2), job(old, 1), job(old, 3), job(new, 2)] == [
                "1",
                "2",
                "stale",
                "3",
                "stale",
            ]
            assert revision() == REVISION
        with start(old_sources(LAST_RELEASE)) as old:
            assert [job(old, 2), job(old, 4), revision()] == ["stale", "4", REVISION]
