"""Two Galera nodes: row locks are local to a node, and a write on one aborts conflicting transactions on the other."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from tests.tools.galera import cluster, needs_galera, partitioned
from tests.tools.waiting import eventually
from zkfence_receivers import Mode, MySQLReceiver, OutcomeUnknown, StaleToken, StoreFailed
from zkfence_receivers.conformance import Grant

from .test_crash_risks import check_as_worker
from .tools.bench import Bench, add

pytestmark = [needs_galera, pytest.mark.slow]


@pytest.fixture(scope="module")
def nodes():
    with cluster() as nodes:
        yield nodes


def test_stale_workers_do_not_abort_holder_on_other_node(nodes):
    first, second = nodes
    with contextlib.closing(Bench(first)) as bench, second.connect() as probe, contextlib.ExitStack() as old_block:
        probe.cursor().execute("SET wsrep_sync_wait = 1")
        probe.cursor().execute(f"SELECT * FROM {bench.database}.numbers")  # Blocks until this node has caught up.
        probe.rollback()
        add(old_block.enter_context(bench.open().claim("r", Grant(7)).transaction()), 1)
        with (
            MySQLReceiver(second.url_at(second.port, bench.database)) as store,
            store.claim("r", Grant(8)).transaction() as connection,
        ):
            add(connection, 2)
            with pytest.raises(StaleToken):
                old_block.close()
            bench.open().claim("r", Grant(6, mode=Mode.READ))
        bench.sql("SET wsrep_sync_wait = 1")
        assert bench.numbers == [2]


def test_check_finds_no_crash_risk(nodes):
    with contextlib.closing(Bench(nodes[0])) as bench:
        assert check_as_worker(bench) == 0


@contextlib.contextmanager
def delayed_deletion(bench, other_node):
    """Delete the rows 1 and 2 through ``other_node``. The bench's node reaches row 2 only when this block ends."""
    with bench.connect() as local, local.cursor() as cursor:
        cursor.execute("SET wsrep_on = OFF")  # replicated changes wait for such a session, instead of aborting it
        cursor.execute("SELECT n FROM numbers WHERE n = 1 FOR UPDATE")
        other_node.sql(f"DELETE FROM {bench.database}.numbers WHERE n < 3")
        eventually(bench.waiting, "the deletion waits for row 1")
        yield


@pytest.fixture
def bench(nodes):
    """A database on the node that loses the quorum in a partition, with the rows 1 and 2."""
    bench = Bench(nodes[1])
    bench.sql("SET GLOBAL wsrep_dirty_reads = ON")  # the harder case: a node without a quorum still answers queries
    with bench.connection:
        add(bench.connection, 1, 2)
        yield bench
    for store in bench._open:  # the database is not dropped, because the node closes its connections when it rejoins
        store.close()


def test_changes_in_flight_during_partition_have_unknown_outcome(nodes, bench):
    """The node reports error 1180 for the write and a deadlock for the block, although the majority can commit both."""
    majority, minority = nodes
    written, late = (bench.open().claim(name, Grant(7)) for name in ("written", "late"))
    with contextlib.ExitStack() as block, ThreadPoolExecutor() as pool, contextlib.ExitStack() as partition:
        connection = block.enter_context(bench.open().claim("r", Grant(7)).transaction())
        # Only this node knows of the lock. The deletion aborts the block here, but the majority sees no conflict.
        connection.cursor().execute("SELECT n FROM numbers WHERE n = 2 FOR UPDATE")
        add(connection, 3)
        with delayed_deletion(bench, majority):
            waits = minority.status("Innodb_row_lock_waits")
            partition.enter_context(partitioned(majority, minority))
            changes = [pool.submit(written.write, b"new"), pool.submit(block.close)]
            eventually(lambda: minority.commits_in_flight() == 2, "both changes are sent")
        eventually(lambda: minority.status("Innodb_row_lock_waits") != waits, "the deletion reaches row 2")
        minority.leave_cluster()
        assert [type(change.exception()) for change in changes] == [OutcomeUnknown] * 2
        with pytest.raises(StoreFailed, match="nothing was changed") as rejected:
            late.write(b"never sent")
        assert isinstance(rejected.value.__cause__, pymysql.OperationalError)
    with MySQLReceiver(majority.url_at(majority.port, bench.database)) as store:
        assert store.claim("late", Grant(8)).read() is None


def test_conflict_that_commit_reports_with_quorum_raises_driver_error(nodes, bench):
    other, node = nodes
    with contextlib.ExitStack() as block, ThreadPoolExecutor() as pool:
        connection = block.enter_context(bench.open().claim("r", Grant(7)).transaction())
        connection.cursor().execute("UPDATE numbers SET n = 3 WHERE n = 2")
        failures = node.status("wsrep_local_cert_failures")
        with delayed_deletion(bench, other):
            commit = pool.submit(block.close)
            eventually(lambda: node.status("wsrep_local_cert_failures") != failures, "the cluster rejects the block")
        error = commit.exception()
    assert (type(error), error.args[0], bench.numbers) == (pymysql.OperationalError, 1213, [])
