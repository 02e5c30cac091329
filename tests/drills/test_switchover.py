"""Drills of docs/maintenance.md, "Switchover". The address moves late, so workers first meet the demoted primary."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import psycopg
import pymysql
import pytest
import redis

from tests.tools.mysql_replica import ReplicatedMySQL
from tests.tools.postgres_standby import PostgresStandby, restart_as_standby
from zkfence_receivers import UnsafeStore
from zkfence_receivers.testing import LocalPostgres, LocalRedis, LocalRedisSentinel
from zkfence_receivers.testing._postgres import find_postgres

from .tools.bank import UNAVAILABLE
from .tools.ledgers import RedisLedger
from .tools.procedures import Operator, commands
from .tools.sites import MySQLSite, PostgresSite


def last_checkpoint(server: LocalPostgres) -> str:
    program = Path(find_postgres()).resolve().with_name("pg_controldata")
    report = subprocess.check_output([program, server.folder / "data"], text=True, env={"LC_ALL": "C"})
    return re.search(r"Latest checkpoint location: +(\S+)", report)[1]


def in_bytes(position: str) -> int:
    high, low = position.split("/")
    return int(high, 16) << 32 | int(low, 16)


def test_transfers_follow_postgres_switchover(cleanup, open_bank):
    position, promote, check = commands("maintenance.md", "Switching over PostgreSQL")
    old = cleanup.enter_context(LocalPostgres())
    with old.connect(autocommit=True) as connection:
        connection.execute("CREATE DATABASE shop")
    new = cleanup.enter_context(PostgresStandby(old))
    site = PostgresSite(cleanup, old, new)
    site.old.create()
    bank, run = open_bank(site.db), site.operator.run
    bank.start()

    with bank.stale_holders():
        bank.expected_errors = (*UNAVAILABLE, psycopg.OperationalError)
        old.stop()
        end = in_bytes(last_checkpoint(old))
        bank.wait_for(lambda: in_bytes(run(position)) > end, "the standby has replayed everything")
        run(promote)
        run(check)
        bank.replay(site.new)
        restart_as_standby(old, new)
        bank.wait_for_error(UnsafeStore)
        site.move_address()
        bank.wait_for_recovery()

    bank.audit()


def test_transfers_follow_mysql_switchover(cleanup, open_bank):
    freeze, _ = commands("maintenance.md", "Freezing MariaDB and MySQL")
    position, wait, promote, check = commands("maintenance.md", "Switching over MariaDB and MySQL")
    old = cleanup.enter_context(ReplicatedMySQL())
    new = cleanup.enter_context(ReplicatedMySQL(like=old))
    new.follow(old)
    MySQLSite.create_database(old)
    site = MySQLSite(cleanup, old, new)
    site.old.create()
    bank, run = open_bank(site.db), site.operator.run
    bank.start()

    with bank.stale_holders():
        bank.expected_errors = (*UNAVAILABLE, pymysql.OperationalError)
        run(freeze)
        file, size, *_ = run(position).splitlines()[-1].split()
        wait = wait.replace("'binlog.000007', 4711", f"'{file}', {size}")
        assert int(run(wait if new.is_mariadb else wait.replace("MASTER_POS_WAIT", "SOURCE_POS_WAIT"))) >= 0
        run(promote)
        run(check)
        bank.replay(site.new)
        bank.wait_for_error(UnsafeStore)
        site.move_address()
        bank.wait_for_recovery()

    bank.audit()


def test_pause_for_sentinel_switchover_fails_without_password(cleanup):
    """A script that continued after a rejected pause would lose writes in the failover."""
    pause, *_ = commands("maintenance.md", "Switching over Redis Sentinel")
    old = cleanup.enter_context(LocalRedis(config={"requirepass": "drill-password"}))
    run = Operator({"-h old.example": f"-h {old.host} -p {old.port}"}).run

    assert "NOAUTH" in run(pause, status=1)
    assert run(f"REDISCLI_AUTH=drill-password {pause}") == "OK"


@pytest.mark.filterwarnings("ignore:this Redis master has replicas")
def test_transfers_follow_sentinel_switchover(cleanup, open_bank):
    pause, role, fail_over, find_master, demote = commands("maintenance.md", "Switching over Redis Sentinel")
    servers = cleanup.enter_context(LocalRedisSentinel())
    old, new = servers.master, servers.replica
    run = Operator(
        {
            "-h old.example": f"-h {old.host} -p {old.port}",
            "new.example 6379": f"{new.host} {new.port}",
            "sentinel.example -p 26379": f"{old.host} -p {servers.port}",
            "mymaster": servers.name,
        }
    ).run
    with redis.Redis(old.host, servers.port) as sentinel:  # on a busy machine, the steps outlast the short defaults
        for option in ("down-after-milliseconds", "failover-timeout"):
            sentinel.execute_command("SENTINEL", "SET", servers.name, option, 60_000)
    # Workers do not wait for the replica, so only the procedure prevents a loss.
    ledger = RedisLedger(f"redis://{old.host}:{servers.port}/0?sentinel={servers.name}", old.client)
    ledger.create()
    bank = open_bank(ledger)
    bank.start()

    def replica_has_everything() -> bool:
        _, offset, _, _, replicated = run(role).split()
        return offset == replicated

    with bank.stale_holders():
        bank.expected_errors = UNAVAILABLE
        run(pause)
        bank.wait_for(replica_has_everything, "the replica catches up")
        assert run(fail_over) == "OK"
        bank.wait_for(lambda: run(find_master).split() == [new.host, str(new.port)], "Sentinel reports the new master")
        run(demote)
        ledger.connect = new.client
        bank.wait_for_recovery()
        bank.replay()

    bank.audit()
