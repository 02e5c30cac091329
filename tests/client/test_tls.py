"""TLS tests against a real ZooKeeper server."""

import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
)
from kazoo.protocol.connection import _CONNECTION_DROP
from typer.testing import CliRunner

import zkfence
from tests.tools.certificates import key_of
from tests.tools.waiting import eventually, eventually_raises
from zkfence import NotConnected
from zkfence._client import _server_search
from zkfence._client._tls import tls_context
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble
from zkfence.testing._installation import DEBIAN_JARS, find_installation
from zkfence_receivers.testing._server import free_ports

_PASSWORD = "geheim"


@dataclass(frozen=True)
class TlsServer:
    """A server whose TLS port has a certificate for ``localhost`` and requires client certificates."""

    ensemble: LocalEnsemble
    port: int
    folder: Path

    @property
    def localhost(self) -> str:
        return f"localhost:{self.port}"

    def assert_connect_fails(self, why: str, hosts: str = "", **options: object) -> NotConnected:
        return eventually_raises(NotConnected, why, lambda: self.connect(hosts, connect_timeout=0.7, **options))

    def connect(self, hosts: str = "", **options: object) -> zkfence.Client:
        defaults = {"ca": self.folder / "ca.pem", "certfile": self.folder / "client.pem"}
        return zkfence.connect(hosts or self.localhost, tls=True, **{**defaults, **options})  # type: ignore[arg-type]


@pytest.fixture(scope="module")
def tls_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsServer]:
    folder = tmp_path_factory.mktemp("tls")
    authority, stranger = trustme.CA(), trustme.CA()
    server, client = authority.issue_cert("localhost"), authority.issue_cert("worker@zkfence.example")
    authority.cert_pem.write_to_path(folder / "ca.pem")
    stranger.cert_pem.write_to_path(folder / "stranger.pem")
    (folder / "server.pem").write_bytes(key_of(server) + b"".join(pem.bytes() for pem in server.cert_chain_pems))
    client.private_key_and_cert_chain_pem.write_to_path(folder / "client.pem")
    stranger.issue_cert("x@y.example").private_key_and_cert_chain_pem.write_to_path(folder / "strange-client.pem")
    (folder / "encrypted.pem").write_bytes(key_of(client, BestAvailableEncryption(_PASSWORD.encode())))
    (port,) = free_ports(1)
    settings: dict[str, str | int] = {
        "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
        "secureClientPort": port,
        "secureClientPortAddress": "127.0.0.1",
        "ssl.keyStore.location": str(folder / "server.pem"),
        "ssl.keyStore.type": "PEM",
        "ssl.trustStore.location": str(folder / "ca.pem"),
        "ssl.trustStore.type": "PEM",
        "ssl.clientAuth": "need",
    }
    # The manifest of Debian's zookeeper.jar omits some of the Netty jars that it needs.
    netty = [jar for name in ("codec", "resolver") if (jar := DEBIAN_JARS / f"netty-{name}.jar").exists()]
    classpath = ":".join([find_installation().classpath, *map(str, netty)])
    with LocalEnsemble(classpath=classpath, config=settings, durable=False) as ensemble:
        yield TlsServer(ensemble, port, folder)


def test_connects_with_matching_certificate(tls_server: TlsServer, zkfence_namespace: str) -> None:
    with tls_server.connect() as client:
        data = bytes(900_000)
        client.create(zkfence_namespace, data, ephemeral=True)
        responses = [client.get_async(zkfence_namespace) for _ in range(20)]
        assert all(response.get(timeout=60) == client.get(zkfence_namespace) for response in responses)
        assert client.command(b"ruok") == "imok"
        assert client._connection._socket._tls.version() in ("TLSv1.2", "TLSv1.3")
    eventually(lambda: tls_server.ensemble.nodes[0].role() == "standalone", "the plaintext port responds")


def test_hung_handshake_fails_over_to_next_server(
    tls_server: TlsServer, hung_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_server_search, "_INITIAL_TIMEOUT", 0.3)
    with tls_server.connect(
        f"{hung_server},{tls_server.localhost}", session_timeout=60.0, randomize_hosts=False
    ) as client:
        assert client.connected


def test_reconnect_reloads_certificates_and_logs_failures(tls_server: TlsServer, tmp_path, caplog) -> None:
    certfile, valid = tmp_path / "client.pem", (tls_server.folder / "client.pem").read_bytes()
    cafile, authority = tmp_path / "ca.pem", (tls_server.folder / "ca.pem").read_bytes()
    certfile.write_bytes(valid)
    cafile.write_bytes(authority)
    with tls_server.connect(certfile=certfile, ca=cafile, session_timeout=60) as client:
        states = []
        client.add_listener(states.append)

        certfile.write_bytes(valid[:100])  # simulate a partially written renewal
        client._call(_CONNECTION_DROP, None)
        eventually(lambda: states == ["SUSPENDED", "CONNECTED"], "it reconnects with the previous certificate")
        assert "cannot reload the ZooKeeper credentials" in caplog.text

        certfile.write_bytes(valid)
        cafile.write_bytes((tls_server.folder / "stranger.pem").read_bytes())
        client._call(_CONNECTION_DROP, None)
        eventually(lambda: "certificate verify failed" in caplog.text, "the cause is logged")
        assert not client.connected

        cafile.write_bytes(authority)
        eventually(lambda: client.connected, "it reconnects with the renewed files")


def test_custom_ssl_context_controls_trust(tls_server: TlsServer) -> None:
    certfile = tls_server.folder / "client.pem"
    trusting, other = (tls_context(ca=tls_server.folder / ca, certfile=certfile) for ca in ("ca.pem", "stranger.pem"))
    with zkfence.connect(tls_server.localhost, tls=trusting) as client:
        assert client.connected
    eventually_raises(
        NotConnected, "certificate", lambda: zkfence.connect(tls_server.localhost, tls=other, connect_timeout=0.7)
    )


@pytest.mark.slow
def test_requests_from_many_threads(tls_server: TlsServer, zkfence_namespace: str) -> None:
    with tls_server.connect() as client:
        client.create(zkfence_namespace)
        done = []

        def run() -> None:
            for number in range(50):
                path = client.create(f"{zkfence_namespace}/", b"x" * (number * 200), sequence=True)
                assert client.get(path)[0] == b"x" * (number * 200)
            done.append(True)

        threads = [threading.Thread(target=run) for _ in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert done == [True] * 6


def test_hostname_mismatch_is_rejected(tls_server: TlsServer) -> None:
    error = tls_server.assert_connect_fails(
        "certificate verify failed: IP address mismatch", f"127.0.0.1:{tls_server.port}"
    )
    assert error.__cause__ is not None
    with tls_server.connect(f"127.0.0.1:{tls_server.port}", check_hostname=False) as client:
        assert client.connected


def test_untrusted_server_certificate_is_rejected(tls_server: TlsServer) -> None:
    for ca in (tls_server.folder / "stranger.pem", None):
        tls_server.assert_connect_fails("certificate verify failed: unable to get local issuer certificate", ca=ca)
    with tls_server.connect(ca=None, check_hostname=False, verify=False) as client:
        assert client.connected


def test_rejected_client_certificate_is_reported(tls_server: TlsServer) -> None:
    for certfile in (None, tls_server.folder / "strange-client.pem"):
        tls_server.assert_connect_fails(r"Last attempt: localhost:\d+: .*(alert|EOF|reset)", certfile=certfile)


def test_encrypted_key_requires_correct_password(tls_server: TlsServer) -> None:
    key = {"certfile": tls_server.folder / "client.pem", "keyfile": tls_server.folder / "encrypted.pem"}
    with tls_server.connect(**key, keyfile_password=_PASSWORD) as client:
        assert client.connected
        assert _PASSWORD not in repr(vars(client))
    with pytest.raises(ValueError, match="password must be correct") as caught:
        tls_server.connect(**key, keyfile_password="falsch")
    assert "falsch" not in str(caught.value)
    with pytest.raises(ValueError, match="keyfile_password="):
        tls_server.connect(**key)


def test_tls_and_plaintext_mismatch_is_reported(tls_server: TlsServer) -> None:
    eventually_raises(
        NotConnected, "Last attempt: localhost:", lambda: zkfence.connect(tls_server.localhost, connect_timeout=0.7)
    )
    tls_server.assert_connect_fails("Last attempt: 127.0.0.1:", tls_server.ensemble.hosts)


def test_default_context_verifies_and_requires_tls_1_2() -> None:
    context = tls_context()
    assert context.minimum_version == ssl.TLSVersion.TLSv1_2
    assert context.check_hostname
    assert context.verify_mode == ssl.CERT_REQUIRED


def test_ca_path_expands_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(FileNotFoundError, match=f"^{tmp_path}/ca.pem does not exist$"):
        tls_context(ca="~/ca.pem")
    with pytest.raises(ValueError, match="path is empty"):  # must not resolve to the current directory
        tls_context(ca="")


def test_invalid_tls_options_are_rejected(tls_server: TlsServer, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="TLS is required for ca, keyfile_password"):
        zkfence.connect("zk1", ca="x", keyfile_password=_PASSWORD)
    with pytest.raises(ValueError, match="check_hostname=False"):
        tls_server.connect(verify=False)
    with pytest.raises(ValueError, match="require certfile"):
        tls_server.connect(certfile=None, keyfile=tls_server.folder / "client.pem")
    with pytest.raises(FileNotFoundError, match="nowhere"):
        tls_server.connect(ca=tmp_path / "nowhere")
    nonsense = tmp_path / "nonsense.pem"
    nonsense.write_text("nonsense")
    with pytest.raises(ValueError, match="no PEM certificates"):
        tls_server.connect(ca=nonsense)
    with pytest.raises(ValueError, match="both must be PEM"):
        tls_server.connect(certfile=nonsense)


@pytest.mark.parametrize(
    ("flags", "status", "finding"),
    [
        ("localhost:{port} --zk-tls --zk-ca ca.pem --zk-certfile client.pem", 0, "standalone"),
        ("localhost:{port}", 1, "requires TLS"),
        ("{plain} --zk-tls --zk-ca ca.pem", 1, "does not use TLS"),
        ("{without_netty} --zk-tls --zk-ca ca.pem", 1, "does not use TLS"),
        ("localhost:{port} --zk-tls --zk-ca ca.pem", 1, "--zk-certfile"),
        ("localhost:{port} --zk-tls --zk-ca stranger.pem", 1, "--zk-ca"),
        ("127.0.0.1:{port} --zk-tls --zk-ca ca.pem --zk-certfile client.pem", 1, "address mismatch"),
    ],
)
def test_health_check_diagnoses_tls_problems(tls_server, zkfence_ensemble, monkeypatch, flags, status, finding):
    monkeypatch.chdir(tls_server.folder)
    flags = flags.format(port=tls_server.port, plain=tls_server.ensemble.hosts, without_netty=zkfence_ensemble.hosts)

    def is_reported():
        result = CliRunner().invoke(app, ["check", "--timeout=4s", "--zk", *flags.split()])
        print(result.output)
        return result.exit_code == status and finding in result.output

    eventually(is_reported, finding)  # on a busy machine, the short check can time out first
