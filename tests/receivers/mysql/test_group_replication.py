"""A server that has left its replication group cannot prove a rollback, because the group may have applied the block.

One member is enough, because a server that has left knows nothing about the others.
"""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib
import socket
import uuid

import pytest

from tests.tools.lossy_proxy import Proxy
from tests.tools.waiting import eventually
from zkfence_receivers import OutcomeUnknown, StoreFailed
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB

from .tools.bench import Bench, add

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def member(zkfence_mariadb):
    with zkfence_mariadb.connect() as connection:
        if "MariaDB" in connection.get_server_info():
            pytest.skip("Group Replication needs MySQL, which make test-current has")
    config = {
        "log_bin": "binlog",
        "gtid_mode": "ON",
        "enforce_gtid_consistency": "ON",
        "report_host": "127.0.0.1",
        "plugin_load_add": "group_replication.so",
        "loose_group_replication_group_name": str(uuid.uuid4()),
        "loose_group_replication_bootstrap_group": "ON",
        "loose_group_replication_start_on_boot": "OFF",
        "loose_group_replication_ip_allowlist": "127.0.0.1",
    }
    with LocalMariaDB(config=config) as server:
        yield server


@pytest.fixture
def bench(member):
    """Yield a database on the primary of a running group."""
    with contextlib.closing(Bench(member)) as bench:
        if not bench.sql("SELECT 1 FROM performance_schema.replication_group_members WHERE member_state = 'ONLINE'"):
            with socket.create_server(("127.0.0.1", 0)) as free:
                bench.sql(f"SET GLOBAL group_replication_local_address = '127.0.0.1:{free.getsockname()[1]}'")
            bench.sql("START GROUP_REPLICATION")
            eventually(lambda: bench.sql("SELECT @@read_only") == ((0,),), "the member is the primary")
        yield bench
        bench.sql("SET GLOBAL read_only = OFF")


@pytest.fixture
def proxy(bench):
    with Proxy(bench.server.port) as proxy:
        yield proxy


@pytest.fixture
def block(bench, proxy):
    """Return a function that opens a block as a user with only the documented privileges.

    It runs the administrator's ``statements`` when the receiver reconnects to look up the outcome.
    """
    bench.sql(f"CREATE USER {bench.database} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON {bench.database}.* TO {bench.database}")
    bench.open().claim("r", Grant(6))

    def block(*statements):
        def connect():
            if proxy.lost:
                for statement in statements:
                    bench.sql(statement)
            return bench.connect(port=proxy.port, user=bench.database, password="secret")

        return bench.open(connect).transaction("r", Grant(7))

    return block


@pytest.mark.parametrize("read_only", ["ON", "OFF"])
def test_online_member_proves_rollback(bench, proxy, block, read_only):
    with pytest.raises(StoreFailed), block(f"SET GLOBAL read_only = {read_only}") as connection:
        add(connection, 1)
        proxy.lose_request("COMMIT")
    assert bench.numbers == []


# A server is read-only after it has left its group, but can be writable after a crash and restart.
@pytest.mark.parametrize("read_only", ["ON", "OFF"])
class TestFormerMember:
    @pytest.fixture
    def leaving(self, block, read_only):
        return block("STOP GROUP_REPLICATION", f"SET GLOBAL read_only = {read_only}")

    def test_absent_commit_raises_outcome_unknown(self, proxy, leaving):
        with pytest.raises(OutcomeUnknown, match="must be ONLINE") as raised, leaving as connection:
            add(connection, 1)
            proxy.lose_request("COMMIT")
        assert "nothing was" not in str(raised.value)

    def test_applied_commit_succeeds(self, bench, proxy, leaving):
        with leaving as connection:
            add(connection, 1)
            proxy.lose_reply("COMMIT")
        assert (proxy.lost, bench.numbers) == (1, [1])

    def test_block_that_never_sent_commit_stays_retryable(self, bench, proxy, leaving):
        with pytest.raises(StoreFailed), leaving as connection:
            add(connection, 1)
            proxy.lose_request("RELEASE SAVEPOINT")
        assert bench.numbers == []
