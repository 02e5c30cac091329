"""Requests reach the primary after a switchover, and through a proxy that sends reads to a replica."""

import pytest
import sqlalchemy

from tests.tools.mysql_replica import ReplicatedMySQL
from tests.tools.proxy import PlainLink, Proxy
from zkfence_receivers import MySQLReceiver, Outbox, UnsafeStore
from zkfence_receivers._mysql import _connections
from zkfence_receivers.conformance import Grant

from .tools.splitting_proxy import SplittingConnection

pytestmark = pytest.mark.slow
FREEZES = pytest.mark.parametrize("freeze", ["SET GLOBAL read_only = ON", "SET GLOBAL TRANSACTION READ ONLY"])


@pytest.fixture(scope="module")
def pair():
    with ReplicatedMySQL() as old, ReplicatedMySQL(like=old) as new:
        yield old, new


@pytest.fixture
def servers(pair):
    """Two writable servers with equal contents. Nothing is replicated, as if a replica were lagging."""
    for server in pair:
        for statement in ("SET GLOBAL read_only = OFF", "SET GLOBAL TRANSACTION READ WRITE"):
            server.sql(statement)
        with MySQLReceiver(server.url) as store:
            store.migrate()
            server.sql("DELETE FROM zkfence_resources")
            server.sql("DELETE FROM zkfence_outbox")
            store.claim("r", Grant(1)).write(b"0")
    return pair


@pytest.fixture
def address(servers):
    with Proxy(f"{servers[0].host}:{servers[0].port}", PlainLink) as proxy:
        yield proxy


def move(address, server):
    address.target = f"{server.host}:{server.port}"


def job(store, token, **options):
    with store.transaction("r", Grant(token), **options):
        pass


def token_in(server):
    with MySQLReceiver(server.url) as store:
        return store.mark("r").token


@FREEZES
def test_one_rejection_replaces_all_connections(servers, address, freeze):
    old, new = servers
    with MySQLReceiver(old.url_at(address.port)) as store:

        def three_connections(token):
            with store.transaction("a", Grant(token)), store.transaction("b", Grant(token)):
                job(store, token)

        three_connections(2)
        old.sql(freeze)
        move(address, new)
        with pytest.raises(UnsafeStore):
            job(store, 3)
        three_connections(4)
    assert token_in(new) == 4


@FREEZES
@pytest.mark.parametrize("what", ["mark", "outbox"])
def test_reader_follows_switchover(servers, address, freeze, what):
    old, new = servers
    with MySQLReceiver(new.url) as direct, direct.transaction("r", Grant(2)) as connection:
        Outbox(direct).add(connection, "r", b"body")
        connection.cursor().execute("UPDATE zkfence_outbox SET due = '9999-12-31'")
    with MySQLReceiver(old.url_at(address.port)) as store:
        assert store.mark("r").token == 1
        old.sql(freeze)
        move(address, new)
        assert store.mark("r").token == 2 if what == "mark" else len(Outbox(store).failed()) == 1


def test_orm_pool_drops_connection_to_demoted_primary(servers, address):
    old, new = servers
    engine = sqlalchemy.create_engine("mysql+pymysql://", creator=lambda: old.connect(port=address.port))
    with MySQLReceiver(old.url_at(address.port)) as store:
        with engine.connect() as connection:
            job(store, 2, session=connection)
        old.sql("SET GLOBAL read_only = ON")
        move(address, new)
        with engine.connect() as connection, pytest.raises(UnsafeStore):
            job(store, 3, session=connection)
        with engine.connect() as connection:
            job(store, 4, session=connection)
    engine.dispose()
    assert token_in(new) == 4


def test_old_connection_is_replaced(servers, address, monkeypatch):
    old, new = servers
    with MySQLReceiver(old.url_at(address.port)) as store:
        job(store, 2)
        move(address, new)
        monkeypatch.setattr(_connections, "LIFETIME", 0.0)
        job(store, 3)
    assert (token_in(old), token_in(new)) == (2, 3)


@pytest.mark.parametrize("read_only", ["ON", "OFF"])
def test_reads_through_splitting_proxy_come_from_primary(servers, read_only):
    primary, replica = servers
    replica.sql(f"SET GLOBAL read_only = {read_only}")
    login = {"host": primary.host, "port": primary.port, "user": "root", "password": primary.password}
    with (
        replica.connect(autocommit=True) as reader,
        MySQLReceiver(lambda: SplittingConnection(reader, **login, database="test")) as store,
    ):
        handle = store.claim("r", Grant(2))
        for _ in range(10):
            handle.write(b"%d" % (int(handle.read()) + 1))
        assert (handle.read(), store.size("r"), store.mark("r").token) == (b"10", 2, 2)
        with pytest.raises(UnsafeStore, match="a proxy sends reads to"):
            store.check()
