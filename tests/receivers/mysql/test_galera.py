"""Two Galera nodes: row locks are local to a node, and a write on one aborts conflicting transactions on the other."""

import contextlib
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pymysql
import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import Mode, MySQLReceiver, StaleToken
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB

from .tools.bench import Bench, add

PROVIDER = Path(os.environ.get("GALERA_PROVIDER", "/usr/lib/galera/libgalera_smm.so"))
pytestmark = pytest.mark.skipif(
    not (PROVIDER.exists() and shutil.which("wsrep_sst_mysqldump")), reason="needs Galera: set GALERA_PROVIDER"
)


class Node(LocalMariaDB):
    """A Galera node. It starts from a copy of ``seed``'s data, so that an incremental state transfer is enough."""

    def __init__(self, seed=None, peer=""):
        # No other test and no outgoing connection uses this loopback address, so the ports stay free.
        with socket.create_server(("127.0.9.9", 0)) as one, socket.create_server(("127.0.9.9", 0)) as two:
            self.address, transfers = (f"127.0.9.9:{each.getsockname()[1]}" for each in (one, two))
        options = f"gmcast.listen_addr=tcp://{self.address};ist.recv_addr={transfers};gcache.size=4M"
        config = {
            "binlog_format": "ROW",
            "wsrep_on": "ON",
            "wsrep_provider": PROVIDER,
            "wsrep_provider_options": f'"{options};evs.suspect_timeout=PT60S;evs.inactive_timeout=PT90S"',
            "wsrep_cluster_address": f"gcomm://{peer}",
            "wsrep_node_address": self.address,
            "wsrep_sst_method": "mysqldump",
        }
        super().__init__(config=config)
        self._seed = seed
        if seed:
            self._password = seed.password

    def _prepare(self, binary):
        self._config["wsrep_sst_receive_address"] = f"{self.host}:{self.port}"
        self._config["wsrep_sst_auth"] = f"root:{self.password}"
        return super()._prepare(binary)

    def _make_database(self, binary, config, **options):
        if self._seed:
            subprocess.run(["cp", "-a", self._seed._data, self._data], check=True)
        else:
            super()._make_database(binary, config, **options)

    def is_ready(self):
        try:
            with self.connect(database=None) as connection, connection.cursor() as cursor:
                cursor.execute("SHOW STATUS LIKE 'wsrep_ready'")
                return cursor.fetchone()[1] == "ON"
        except pymysql.OperationalError:  # A node disconnects its clients while it joins the cluster.
            return False


@pytest.fixture
def nodes():
    with Node() as seed:
        eventually(seed.is_ready, "the node is ready")
        seed.stop()
        with Node(seed) as first:
            eventually(first.is_ready, "the node is ready")
            with Node(seed, first.address) as second:
                eventually(second.is_ready, "the node is ready")
                yield first, second


@pytest.mark.slow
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
