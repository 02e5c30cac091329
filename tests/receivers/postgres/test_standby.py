"""With a synchronous standby, a request succeeds only after it has been replicated."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tools.waiting import eventually
from zkfence_receivers.testing import LocalPostgres

from .tools.bench import Bench, Grant

WAITING = "SELECT pid, backend_xid::text FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def server():
    with LocalPostgres(config={"wal_level": "replica", "max_wal_senders": 2}) as server:
        yield server


@contextlib.contextmanager
def unreachable_standby(bench, pool):
    """Configure an unreachable synchronous standby and yield a function that lists the blocked commits."""
    with bench.server.connect(autocommit=True) as probe:
        bench.sql("ALTER SYSTEM SET synchronous_standby_names = 'unreachable'")
        bench.sql("SELECT pg_reload_conf()")
        try:
            # The setting takes effect asynchronously, so commit until one of the commits waits.
            while not (first := bench.sql(WAITING)):
                commit = pool.submit(probe.execute, "SELECT pg_logical_emit_message(true, '', '')")
                eventually(lambda commit=commit: commit.done() or bench.sql(WAITING), "the probe commits or waits")
            yield lambda: set(bench.sql(WAITING)) - set(first)
        finally:
            bench.sql("ALTER SYSTEM RESET synchronous_standby_names")
            bench.sql("SELECT pg_reload_conf()")
            eventually(lambda: not bench.sql(WAITING), "no commit waits")


@pytest.mark.parametrize("interrupt", ["pg_terminate_backend", "pg_cancel_backend"])
@pytest.mark.parametrize("kind", ["block", "write", "claim"])
def test_interrupted_commit_still_waits_for_standby(server, kind, interrupt):
    with contextlib.closing(Bench(server)) as bench, ThreadPoolExecutor() as pool:
        store = bench.open()
        handle = store.claim("r", Grant(7))

        def block():
            with handle.transaction() as connection:
                bench.add(connection, 1)

        requests = {"block": block, "write": lambda: handle.write(b"x"), "claim": lambda: store.claim("r", Grant(8))}
        with unreachable_standby(bench, pool) as waiting:
            request = pool.submit(requests[kind])
            eventually(waiting, "the request waits")
            [first] = waiting()
            bench.sql(f"SELECT {interrupt}(%s)", first[0])
            eventually(lambda: request.done() or waiting() - {first}, "it returns or waits again")
            assert not request.done()
        request.result()
        assert bench.rows == ([1] if kind == "block" else [])
