"""Tests that the environment variables take effect. `tests/cli` covers those that `zkfence run` exports."""

import pytest
import redis
import trustme
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption
from kazoo.security import make_acl, make_digest_acl

import zkfence
from tests.tools.certificates import key_of
from zkfence import testing
from zkfence.testing._installation import DEBIAN_JARS, find_installation
from zkfence_receivers import MemoryReceiver, Stamp, gateway, open_receiver
from zkfence_receivers.testing import LocalRedisSentinel
from zkfence_receivers.testing._server import free_ports

from .compat.tools import wire

pytestmark = pytest.mark.slow

SECRET = "s3:cret-of-the-gateway#and=more"


@pytest.fixture(params=["variables", "files"])
def set_secret(request, monkeypatch, tmp_path):
    def set_secret(name, value):
        if request.param == "files":
            (tmp_path / name).write_text(f"{value}\n")
            name, value = f"{name}_FILE", str(tmp_path / name)
        monkeypatch.setenv(name, value)

    return set_secret


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """Start ZooKeeper with mutual TLS and SASL, and yield its port and the directory of its keys.

    The server's certificate is deliberately issued for a different host name.
    """
    directory, authority = tmp_path_factory.mktemp("secured"), trustme.CA()
    server, worker = authority.issue_cert("zookeeper.example"), authority.issue_cert("worker@zkfence.example")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    (directory / "server.pem").write_bytes(key_of(server) + server.cert_chain_pems[0].bytes())
    worker.cert_chain_pems[0].write_to_path(directory / "worker.pem")
    (directory / "worker.key").write_bytes(key_of(worker, BestAvailableEncryption(SECRET.encode())))
    login = f'org.apache.zookeeper.server.auth.DigestLoginModule required user_worker="{SECRET}"'
    (directory / "jaas").write_text(f"Server {{ {login}; }};")
    (port,) = free_ports(1)
    config = {
        "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
        "secureClientPort": port,
        "secureClientPortAddress": "127.0.0.1",
        "ssl.keyStore.location": str(directory / "server.pem"),
        "ssl.trustStore.location": str(directory / "ca.pem"),
        "ssl.clientAuth": "need",
        "ssl.hostnameVerification": "false",
        "authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "fips-mode": "false",
    }
    netty = [str(jar) for name in ("codec", "resolver") if (jar := DEBIAN_JARS / f"netty-{name}.jar").exists()]
    classpath = ":".join([find_installation().classpath, *netty])  # Debian's JAR manifest omits these Netty libraries
    options = [f"-Djava.security.auth.login.config={directory / 'jaas'}"]
    with testing.LocalEnsemble(classpath=classpath, config=config, jvm_options=options, durable=False):
        yield port, directory


def test_zookeeper_settings_are_read_from_environment(secured, set_secret, monkeypatch, zkfence_namespace):
    port, directory = secured
    digest = make_digest_acl("app", SECRET, all=True)
    monkeypatch.setenv("ZKFENCE_ZK", f"127.0.0.1:{port}")
    monkeypatch.setenv("ZKFENCE_NAMESPACE", zkfence_namespace)
    monkeypatch.setenv("ZKFENCE_SESSION_TIMEOUT", "0.75m")
    monkeypatch.setenv("ZKFENCE_CONNECT_TIMEOUT", "60")
    monkeypatch.setenv("ZKFENCE_ZK_TLS", "Yes")
    monkeypatch.setenv("ZKFENCE_ZK_CA", f"{directory}/ca.pem")
    monkeypatch.setenv("ZKFENCE_ZK_CERTFILE", f"{directory}/worker.pem")
    monkeypatch.setenv("ZKFENCE_ZK_KEYFILE", f"{directory}/worker.key")
    monkeypatch.setenv("ZKFENCE_ZK_CHECK_HOSTNAME", "off")
    set_secret("ZKFENCE_ZK_KEYFILE_PASSWORD", SECRET)
    set_secret("ZKFENCE_ZK_SASL", f"DIGEST-MD5:worker:{SECRET}")
    set_secret("ZKFENCE_ZK_AUTH", f"digest:app:{SECRET}")
    set_secret("ZKFENCE_ACL", f"digest:{digest.id.id}:cdrwa")
    with zkfence.connect() as zk, zkfence.FencedLock(zk, "job").acquire(timeout=60):
        assert zk.negotiated_timeout == 45
        assert zk.get_acls(f"{zkfence_namespace}/locks/job")[0] == [digest]
        only_sasl = zk.create(f"{zkfence_namespace}-sasl", b"read", acl=[make_acl("sasl", "worker", all=True)])
        assert zk.get(only_sasl)[0] == b"read"


def test_connect_timeout_is_read_from_environment(monkeypatch, closed_address):
    monkeypatch.setenv("ZKFENCE_ZK", closed_address)
    monkeypatch.setenv("ZKFENCE_CONNECT_TIMEOUT", "125ms")
    with pytest.raises(zkfence.NotConnected, match=r"0\.125"):
        zkfence.connect()


@pytest.fixture(scope="module")
def sentinel_url():
    with LocalRedisSentinel() as servers:
        for port, password in ((servers.master.port, SECRET), (servers.port, f"{SECRET}-sentinel")):
            with redis.Redis("127.0.0.1", port) as client:
                client.execute_command("ACL SETUSER", "worker", "on", f">{password}", "~*", "&*", "+@all")
        options = f"sentinel={servers.name}&sentinel_username=worker&durability=asserted"
        yield f"redis://worker@127.0.0.1:{servers.port}/0?{options}"


def test_redis_passwords_are_read_from_environment(sentinel_url, set_secret):
    set_secret("ZKFENCE_REDIS_PASSWORD", SECRET)
    set_secret("ZKFENCE_REDIS_SENTINEL_PASSWORD", f"{SECRET}-sentinel")
    with open_receiver(sentinel_url) as store:
        assert store.mark("unused") is None


def test_gateway_key_is_read_from_environment(set_secret):
    set_secret("ZKFENCE_GATEWAY_KEY", wire.KEY)
    with wire.serving(gateway(MemoryReceiver(), key=wire.KEY)) as url, open_receiver(url) as store:
        assert store.claim("report", Stamp(7)).read() is None


@pytest.mark.parametrize(
    ("variable", "server"),
    [
        ("ZKFENCE_ZOOKEEPER_CLASSPATH", testing.LocalEnsemble),
        ("ZKFENCE_ETCD", testing.LocalEtcd),
        ("ZKFENCE_REDIS_SERVER", testing.LocalRedis),
        ("ZKFENCE_POSTGRES_BIN", testing.LocalPostgres),
        ("ZKFENCE_PGBOUNCER", lambda: testing.LocalPgBouncer(testing.LocalPostgres())),
        ("ZKFENCE_MARIADB_BIN", testing.LocalMariaDB),
        ("ZKFENCE_WEED", testing.LocalS3),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_server_locations_are_read_from_environment(variable, server, monkeypatch, tmp_path):
    monkeypatch.setenv(variable, str(tmp_path / "missing"))
    with pytest.raises(testing.ServerNotFound), server():
        pass
