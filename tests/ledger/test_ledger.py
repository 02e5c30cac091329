"""Under faults that interrupt commits, every success is in the store, and no change that reported a rollback is.

``pytest -m long -rP tests/ledger`` also prints the number of each outcome.
"""

import contextlib

import pytest
import redis
from psycopg.conninfo import make_conninfo

from tests.tools.galera import cluster, needs_galera, partitioned
from tests.tools.postgres_standby import PostgresStandby, cancelled_once_confirmed
from tests.tools.waiting import eventually
from zkfence_receivers import MySQLReceiver, PostgresReceiver, open_receiver
from zkfence_receivers.testing import LocalPostgres, LocalRedis, LocalRedisSentinel

from .tools.ledger import Ledger, Writer

pytestmark = pytest.mark.long

ROUNDS = 3


def writers_of(store, block, prefix="own"):
    """Return two writers of each kind with separate resources, and one of each kind that competes for a shared one."""
    names = f"{prefix}-1", f"{prefix}-2", "shared"
    return [Writer(store, f"{name}-{bool(kind)}", kind) for kind in (None, block) for name in names]


def check(ledger, store, added_by_blocks):
    totals, false = ledger.audit(store, added_by_blocks)
    for outcome, count in sorted(totals.items()):
        print(*outcome, count)
    assert false == []


def push(handle, number, gate):
    gate()
    with handle.pipeline() as pipe:
        pipe.rpush("ledger", number)


def test_sentinel_handover_during_wait_for_replicas():
    with contextlib.ExitStack() as stack:
        watched = stack.enter_context(LocalRedisSentinel())
        slow = stack.enter_context(LocalRedis(config={"replica-priority": 0}))
        old, new = watched.master, watched.replica
        admin = {server: stack.enter_context(server.client()) for server in (old, new, slow)}
        sentinel = stack.enter_context(redis.Redis(old.host, watched.port))

        def follow(master):
            admin[slow].execute_command("REPLICAOF", master.host, master.port)
            eventually(lambda: admin[master].set("ready", 1) and admin[master].wait(2, 200) == 2, "both replicate")

        def hand_over(old, new):
            with ledger.held():
                slow.pause()
            eventually(lambda: admin[old].info()["blocked_clients"] >= len(ledger.writers) - 2, "the changes wait")
            admin[old].execute_command("FAILOVER", "TO", new.host, new.port)
            eventually(lambda: admin[new].info()["role"] == "master", "the replica is promoted")
            slow.resume()
            follow(new)
            sentinel.sentinel_remove(watched.name)  # Sentinel would take half a minute to notice the new roles
            sentinel.sentinel_monitor(watched.name, new.host, new.port, 1)

        follow(old)
        url = f"redis://{old.host}:{watched.port}?sentinel={watched.name}&replicas=2&replicas_timeout=30"
        store = stack.enter_context(open_receiver(url))
        with Ledger(writers_of(store, push, "a") + writers_of(store, push, "b")) as ledger:
            for _ in range(ROUNDS):
                ledger.wait_for_successes()
                hand_over(old, new)
                old, new = new, old
            ledger.wait_for_successes()
        check(ledger, store, admin[old].lrange("ledger", 0, -1))


def insert_and_count(handle, number, gate):
    """Add the id. The blocks of the shared resource also update one row, so that they conflict across nodes."""
    with handle.transaction() as connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger (id) VALUES (%s)", [number])
        if handle.resource.startswith("shared"):
            cursor.execute("UPDATE total SET n = n + 1")
        gate()  # a block cannot begin during a partition


@needs_galera
def test_galera_partition_with_conflicting_writers():
    with (
        cluster() as (majority, minority),
        MySQLReceiver(majority.url) as store,
        MySQLReceiver(minority.url) as cut_off,
    ):
        store.migrate()
        with majority.connect(autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute("CREATE TABLE ledger (position serial PRIMARY KEY, id int)")
            cursor.execute("CREATE TABLE total (id int PRIMARY KEY, n int) SELECT 1 AS id, 0 AS n")
        with Ledger(writers_of(store, insert_and_count, "a") + writers_of(cut_off, insert_and_count, "b")) as ledger:
            for _ in range(ROUNDS):
                ledger.wait_for_successes()
                with contextlib.ExitStack() as partition:
                    with ledger.held():
                        partition.enter_context(partitioned(majority, minority))
                    eventually(lambda: minority.commits_in_flight() >= 4, "the changes are sent")
                    minority.leave_cluster()
            ledger.wait_for_successes()
        with majority.connect() as connection, connection.cursor() as cursor:
            cursor.execute("SET wsrep_sync_wait = 1")
            cursor.execute("SELECT id FROM ledger")
            check(ledger, store, [number for (number,) in cursor])


WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
# A server that logs a statement checks for a cancellation afterwards, when the statement may have committed.
POSTGRES = {"wal_level": "replica", "max_wal_senders": 2, "log_min_duration_statement": 0}


def insert(handle, number, gate):
    gate()  # inside the block, it would keep the competing writer from claiming
    with handle.transaction() as connection:
        connection.execute("INSERT INTO ledger VALUES (%s)", [number])


def sql(server, statement):
    with server.connect(autocommit=True) as connection:
        cursor = connection.execute(statement)
        return None if cursor.description is None else cursor.fetchall()


def cancel(primary, standby):
    """Cancel the waits for the standby, and let the receivers check the outcomes before the standby responds."""
    cancelled = set(sql(primary, f"SELECT backend_xid::text, pg_cancel_backend(pid) {WAITING}"))
    eventually(lambda: set(sql(primary, f"SELECT backend_xid::text, true {WAITING}")) - cancelled, "a check waits")
    standby.resume()


def cancel_late(primary, standby):
    with cancelled_once_confirmed(primary, [pid for (pid,) in sql(primary, f"SELECT pid {WAITING}")]):
        standby.resume()


def kill_and_restart(primary, standby):
    primary.kill()
    standby.resume()
    primary.restart()


def kill_and_promote(primary, standby):
    primary.kill()
    standby.resume()
    standby.promote()


@pytest.mark.parametrize(
    "faults",
    [[cancel, cancel_late] * ROUNDS, [kill_and_restart] * (ROUNDS - 1) + [kill_and_promote]],
    ids=["cancelled", "killed"],
)
def test_postgres_primary_is_interrupted_during_wait_for_standby(faults):
    with LocalPostgres(config=POSTGRES) as primary, PostgresStandby(primary, config=POSTGRES) as standby:
        sql(primary, "CREATE TABLE ledger (id int)")
        sql(primary, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        sql(primary, "SELECT pg_reload_conf()")
        eventually(
            lambda: sql(primary, "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'"), "it is synchronous"
        )
        both = {"host": f"{primary.host},{standby.host}", "port": f"{primary.port},{standby.port}"}
        with PostgresReceiver(make_conninfo(primary.dsn, **both, target_session_attrs="read-write")) as store:
            store.migrate()
            with Ledger(writers_of(store, insert, "a") + writers_of(store, insert, "b")) as ledger:
                for fault in faults:
                    ledger.wait_for_successes()
                    with ledger.held():
                        standby.pause()
                    eventually(lambda: len(sql(primary, f"SELECT {WAITING}")) >= 8, "the changes wait")
                    fault(primary, standby)
                ledger.wait_for_successes()
            rows = sql(primary if primary.running else standby, "SELECT id FROM ledger")
            check(ledger, store, [number for (number,) in rows])
