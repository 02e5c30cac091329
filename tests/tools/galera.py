"""A Galera cluster of two `LocalMariaDB` nodes, and a partition between them."""

import contextlib
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pymysql
import pytest

from zkfence_receivers.testing import LocalMariaDB

from .waiting import eventually

PROVIDER = Path(os.environ.get("GALERA_PROVIDER", "/usr/lib/galera/libgalera_smm.so"))
needs_galera = pytest.mark.skipif(
    not (PROVIDER.exists() and shutil.which("wsrep_sst_mysqldump")), reason="needs Galera: set GALERA_PROVIDER"
)
_LONG_TIMEOUTS = "evs.inactive_timeout=PT90S;evs.suspect_timeout=PT60S"  # a busy machine must not cause a partition
_SHORT_TIMEOUTS = "evs.suspect_timeout=PT2S;evs.inactive_timeout=PT3S"


class Node(LocalMariaDB):
    """A Galera node. It starts from a copy of ``seed``'s data, so that an incremental state transfer is enough."""

    def __init__(self, seed=None, peer="", weight=1):
        # No other test and no outgoing connection uses this loopback address, so the ports stay free.
        with socket.create_server(("127.0.9.9", 0)) as one, socket.create_server(("127.0.9.9", 0)) as two:
            self.address, transfers = (f"127.0.9.9:{each.getsockname()[1]}" for each in (one, two))
        options = (
            f"gmcast.listen_addr=tcp://{self.address};ist.recv_addr={transfers};gcache.size=16M;pc.weight={weight};"
            "gmcast.peer_timeout=PT60S;"  # closing the connection to a paused node would discard what it has not read
            "evs.send_window=64;evs.user_send_window=32"  # by default, only two changes can be in flight
        )
        config = {
            "binlog_format": "ROW",
            "wsrep_on": "ON",
            "wsrep_provider": PROVIDER,
            "wsrep_provider_options": f'"{options};{_LONG_TIMEOUTS}"',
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

    def sql(self, statement):
        with self.connect(database=None, autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()

    def status(self, name):
        try:
            return self.sql(f"SHOW STATUS LIKE '{name}'")[0][1]
        except pymysql.OperationalError:  # A node disconnects its clients while it joins the cluster.
            return None

    def is_ready(self):
        return self.status("wsrep_ready") == "ON"

    def commits_in_flight(self):
        """Return the number of changes that this node has sent to the cluster, and that await its response."""
        states = self.sql("SELECT state FROM information_schema.processlist")
        return sum(state in ("Commit", "Waiting for certification") for (state,) in states)

    def configure(self, options):
        self.sql(f"SET GLOBAL wsrep_provider_options = '{options}'")

    def leave_cluster(self):
        """Make the node give up on its unresponsive peer now, instead of after the long timeouts."""
        self.configure(_SHORT_TIMEOUTS)
        eventually(lambda: self.status("wsrep_ready") == "OFF", "the node has lost its quorum", every=0.1)


@contextlib.contextmanager
def cluster():
    """Yield two nodes. The first has the greater weight, so it keeps the quorum if they lose contact."""
    with Node() as seed:
        eventually(seed.is_ready, "the node is ready")
        seed.stop()
        with Node(seed, weight=2) as majority:
            eventually(majority.is_ready, "the node is ready")
            with Node(seed, majority.address) as minority:
                eventually(minority.is_ready, "the node is ready")
                yield majority, minority


@contextlib.contextmanager
def partitioned(majority, minority):
    """Pause ``majority``, which receives the changes that ``minority`` has sent only when the block ends."""
    majority.pause()
    try:
        yield
    finally:
        majority.resume()
    majority.configure(_SHORT_TIMEOUTS)  # or it would not notice that the other node has left
    eventually(minority.is_ready, "the node has rejoined", every=0.1)
    for node in majority, minority:
        node.configure(_LONG_TIMEOUTS)
