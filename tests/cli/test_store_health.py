"""Tests that `zkfence receiver check` and the gateway's /health fail, with the cause, if a claim would fail."""

import errno
import json
import socket
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest
import redis
import trustme
import urllib3
from psycopg.conninfo import make_conninfo

from tests.receivers.http.tools.http_server import serving
from tests.tools.postgres_url import postgres_url
from tests.tools.waiting import eventually
from zkfence_receivers import (
    FileReceiver,
    MemoryReceiver,
    MySQLReceiver,
    PostgresReceiver,
    RedisReceiver,
    SqliteReceiver,
    StoreFailed,
    gateway,
)
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB, LocalPostgres, LocalRedis, LocalRedisCluster
from zkfence_receivers.testing._server import free_ports

from .tools.receiver_command import run


def failure(*arguments: str) -> str:
    result = run(*arguments)
    assert result.status == 1, result
    return result.stdout + result.stderr


@pytest.fixture
def server() -> Iterator[LocalRedis]:
    with LocalRedis() as server:
        yield server


@pytest.mark.parametrize(
    "rules",
    ["resetkeys ~other:*", "resetkeys ~app:{zkfence-health*", "-set", "-exists", "-@scripting", "-mset", "-strlen"],
)
def test_check_reports_missing_redis_permission(server: LocalRedis, rules: str) -> None:
    url = f"redis://app:pw@{server.host}:{server.port}?prefix=app"
    with server.client() as admin:
        admin.execute_command("ACL", "SETUSER", "app", "on", ">pw", "~app:*", "+@all")
        assert run("check", url).status == 0
        admin.execute_command("ACL", "SETUSER", "app", *rules.split())
    assert "lacks a permission" in failure("check", url)


def test_check_reports_redis_out_of_memory(server):
    assert run("check", server.url).status == 0
    with server.client() as admin:
        assert admin.keys() == [b"zkfence:{zkfence-health}:mark"]
        admin.config_set("maxmemory", 1)
    assert "maxmemory" in failure("check", server.url)


@pytest.mark.slow
def test_check_reports_missing_permission_on_one_cluster_node() -> None:
    with LocalRedisCluster(masters=2, config={"cluster-node-timeout": 60_000}) as cluster:
        url = f"redis://{','.join(f'{node.host}:{node.port}' for node in cluster.nodes)}?cluster=true"
        url += "&durability=asserted"  # otherwise a restricted default user is itself the problem
        assert run("check", url).status == 3
        for node in cluster.nodes:
            with node.client() as admin:
                admin.execute_command("ACL", "SETUSER", "default", "-set")
                assert "lacks a permission" in failure("check", url)
                admin.execute_command("ACL", "SETUSER", "default", "+set")


@pytest.mark.slow
def test_missing_replicas_option_is_a_problem_even_beside_another() -> None:
    config = {"aof-load-truncated": "yes", "repl-diskless-sync-delay": 0}
    with (
        LocalRedis(config=config) as master,
        LocalRedis() as replica,
        master.client() as admin,
        replica.client() as other,
    ):
        other.replicaof(master.host, master.port)
        eventually(lambda: admin.info().get("slave0", {}).get("state") == "online", "the replica is attached")
        problems = json.loads(run("check", master.url, "--json").stdout)["problems"]
        assert ["aof-load-truncated" in problems[0], "Set replicas=1" in problems[1]] == [True, True]
        admin.config_set("aof-load-truncated", "no")
        assert run("check", f"{master.url}?replicas=1").status == 0


def test_check_honors_url_options(server: LocalRedis) -> None:
    assert "replicas" in failure("check", f"{server.url}?replicas=1&replicas_timeout=10ms")
    with server.client() as admin:
        admin.config_set("appendfsync", "everysec")
    assert "appendfsync" in failure("check", server.url)
    assert run("check", f"{server.url}?durability=asserted").status == 3


@pytest.mark.slow
def test_check_reports_tls_mismatch(tmp_path: Path) -> None:
    authority, ca, pem = trustme.CA(), str(tmp_path / "ca.pem"), str(tmp_path / "server.pem")
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    [port] = free_ports(1)
    with LocalRedis(
        config={"tls-port": port, "tls-cert-file": pem, "tls-key-file": pem, "tls-ca-cert-file": ca}
    ) as both:
        url = f"rediss://127.0.0.1:{port}"
        assert run("check", f"{url}?ssl_ca_certs={ca}&ssl_certfile={pem}").status == 0
        assert "client certificate" in failure("check", f"{url}?ssl_ca_certs={ca}")
        assert "ssl_ca_certs" in failure("check", url)
        assert "require TLS" in failure("check", f"redis://127.0.0.1:{port}")
        assert "no TLS" in failure("check", f"rediss://127.0.0.1:{both.port}?socket_connect_timeout=200ms")


def test_check_reports_proxy_that_drops_connections() -> None:
    def disconnect() -> None:
        with suppress(OSError):
            while True:
                with proxy.accept()[0] as connection:
                    connection.recv(65536)

    with socket.create_server(("127.0.0.1", 0)) as proxy:
        threading.Thread(target=disconnect, daemon=True).start()
        url = f"redis://127.0.0.1:{proxy.getsockname()[1]}"
        assert "proxy" in failure("check", url)
        with redis.Redis.from_url(url) as client:
            for request in (lambda store: store.claim("r", Grant(7)), RedisReceiver.check):
                with pytest.raises(StoreFailed, match="proxy"):
                    request(RedisReceiver(client))
        proxy.shutdown(socket.SHUT_RDWR)


@pytest.mark.slow
def test_gateway_is_unhealthy_while_redis_is_replica(server: LocalRedis, closed_address: str) -> None:
    with server.client() as client, serving(gateway(RedisReceiver(client), key=False)) as url:
        assert run("check", url).status == 0
        client.replicaof(*closed_address.split(":"))
        eventually(lambda: urllib3.request("GET", f"{url}/health", retries=False).status == 503, "it is unhealthy")
        assert "replica" in failure("check", url)
        client.replicaof("NO", "ONE")
        eventually(lambda: run("check", url).status == 0, "it has recovered")


def test_check_reports_gateway_key_tls_and_zookeeper_errors() -> None:
    def unreachable(_: object) -> bool:
        raise TimeoutError("ZooKeeper is down")

    with serving(gateway(MemoryReceiver(), key="k", is_current=lambda stamp: {}[stamp.lock])) as url:
        assert run("check", url, ZKFENCE_GATEWAY_KEY="k").status == 0
        assert "key is missing" in failure("check", url)
        assert "TLS" in failure("check", url.replace("http:", "https:"))
    with serving(gateway(MemoryReceiver(), is_current=unreachable, key=False)) as url:
        assert "ZooKeeper is down" in failure("check", url)


@pytest.mark.slow
def test_check_reports_missing_postgres_privilege(zkfence_postgres: LocalPostgres) -> None:
    check = "check", postgres_url(make_conninfo(zkfence_postgres.dsn, user="probe", password="pw"), schema="probed")
    with zkfence_postgres.connect(autocommit=True) as admin:
        admin.execute("CREATE ROLE probe LOGIN PASSWORD 'pw'")
        assert "zkfence receiver migrate" in failure(*check)
        PostgresReceiver(admin, schema="probed").migrate()
        admin.execute("GRANT USAGE ON SCHEMA probed TO probe")
        for privilege in ("INSERT", "UPDATE"):
            admin.execute("GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA probed TO probe")
            assert run(*check).status == 0
            admin.execute(f"REVOKE {privilege} ON probed.marks FROM probe")
            assert "permission denied" in failure(*check)


@pytest.mark.slow
def test_check_reports_missing_mysql_privilege_or_read_only_server(zkfence_mariadb: LocalMariaDB) -> None:
    url = f"mysql://probe:pw@127.0.0.1:{zkfence_mariadb.port}/probed"
    with zkfence_mariadb.connect() as connection, connection.cursor() as admin:
        admin.execute("CREATE DATABASE probed")
        admin.execute("CREATE USER probe IDENTIFIED BY 'pw'")
        admin.execute("GRANT ALL ON probed.* TO probe")
        assert "migrat" in failure("check", url)
        with MySQLReceiver(url) as store:
            store.migrate()
        for privilege in ("INSERT", "UPDATE"):
            assert run("check", url).status == 0
            admin.execute(f"REVOKE {privilege} ON probed.* FROM probe")
            assert "command denied" in failure("check", url)
            admin.execute(f"GRANT {privilege} ON probed.* TO probe")
        admin.execute("SET GLOBAL read_only = 1")
        try:
            assert "replica" in failure("check", f"{url}?durability=asserted")
        finally:
            admin.execute("SET GLOBAL read_only = 0")


def test_check_reports_locked_sqlite_database(tmp_path: Path) -> None:
    SqliteReceiver(tmp_path / "store.db").close()
    with closing(sqlite3.connect(tmp_path / "store.db")) as other:
        other.execute("BEGIN IMMEDIATE")
        assert "StoreBusy" in failure("check", f"{tmp_path}/store.db?lock_timeout=10ms")


def test_check_reports_full_disk_behind_gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with FileReceiver(tmp_path) as store, serving(gateway(store, key=False)) as url:
        assert run("check", str(tmp_path)).status == 0
        monkeypatch.setattr("os.fsync", full)
        assert "No space left" in failure("check", url)


def test_concurrent_checks_succeed(server: LocalRedis) -> None:
    with server.client() as client, ThreadPoolExecutor(8) as pool:
        list(pool.map(RedisReceiver.check, [RedisReceiver(client)] * 100))
        assert client.keys() == [b"zkfence:{zkfence-health}:mark"]
