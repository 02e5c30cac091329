"""Tests for the errors raised when a server rejects a client (SASL, connection limit)."""

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
from kazoo.exceptions import AuthFailedError
from kazoo.protocol.connection import _CONNECTION_DROP
from kazoo.protocol.states import KeeperState
from kazoo.security import CREATOR_ALL_ACL
from typer.testing import CliRunner

import zkfence
from tests.tools.waiting import eventually, eventually_raises
from zkfence import AccessDenied, FencedLock, NotConnected, ZkfenceError
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble

from .conftest import Proxy

SASL = {"mechanism": "DIGEST-MD5", "username": "worker", "password": "secret"}


def sasl_server(directory, config, *jvm_options) -> LocalEnsemble:
    config = config | {"authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"}
    jaas = directory / "jaas.conf"
    jaas.write_text('Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_worker="secret"; };')
    jvm_options = [f"-Djava.security.auth.login.config={jaas}", *jvm_options]
    return LocalEnsemble(durable=False, config=config, jvm_options=jvm_options)


@pytest.fixture(scope="module")
def strict(tmp_path_factory) -> Iterator[LocalEnsemble]:
    """Yield a server that requires SASL and allows only one connection at a time."""
    config = {"sessionRequireClientSASLAuth": "true", "maxClientCnxns": 1}
    with sasl_server(tmp_path_factory.mktemp("sasl"), config, "-Dzookeeper.fips-mode=false") as ensemble:
        yield ensemble


@pytest.mark.slow
def test_missing_sasl_raises_access_denied(strict: LocalEnsemble) -> None:
    with pytest.raises(AccessDenied, match="sasl="):
        zkfence.connect(strict.hosts, connect_timeout=60.0)


def test_wrong_sasl_password_raises_access_denied(strict):
    with pytest.raises(AccessDenied, match=r"rejected the credentials.* -Dzookeeper.fips-mode=false"):
        zkfence.connect(strict.hosts, sasl=SASL | {"password": "wrong"}, connect_timeout=60.0)


def test_error_does_not_mention_fips_mode_without_digest_md5(strict):
    with pytest.raises(AccessDenied, match="rejected the credentials") as raised:
        zkfence.connect(strict.hosts, auth=[("digest", "worker:secret")], connect_timeout=60.0)
    assert "FIPS" not in str(raised.value)


@pytest.mark.slow
def test_check_names_fips_mode_if_server_rejects_correct_password(tmp_path):
    with sasl_server(tmp_path, {}) as ensemble:
        runner = CliRunner(env={"ZKFENCE_ZK_SASL": "DIGEST-MD5:worker:secret", "ZKFENCE_ACL": "auth::cdrwa"})
        result = runner.invoke(app, ["check", "--zk", ensemble.hosts, "--timeout", "60"])
    if result.exit_code == 0:
        pytest.skip("this server accepts DIGEST-MD5 by default: make test-current")
    assert "FIPS mode" in result.stdout
    assert "-Dzookeeper.fips-mode=false" in result.stdout


def test_sasl_login_without_an_acl_creates_no_namespace(strict):
    with zkfence.connect(strict.hosts, sasl=SASL, connect_timeout=60.0) as client:
        with pytest.raises(AccessDenied, match="has no ACL"):
            FencedLock(client, "a", namespace="/new").acquire()
        assert not client.exists("/new")


def test_lock_survives_disconnect_during_sasl_exchange(strict):
    with (
        closing(Proxy(strict.nodes[0].port)) as proxy,
        zkfence.connect(proxy.hosts, sasl=SASL, acl=CREATOR_ALL_ACL, session_timeout=60.0) as client,
        FencedLock(client, "a") as grant,
    ):
        states = []

        def cut_once(state):
            states.append(state)
            if states == ["SUSPENDED", "CONNECTED"]:  # kazoo reports this just before it authenticates
                proxy.cut_after = 1

        client.add_listener(cut_once)
        client._call(_CONNECTION_DROP, None)
        eventually(lambda: "LOST" in states or states.count("CONNECTED") == 2, "the client reconnects or gives up")
        assert zkfence.is_current(client, grant.stamp("a"))


def test_client_closes_after_auth_failure(strict: LocalEnsemble) -> None:
    with zkfence.Client(strict.hosts) as client:
        assert client.start_async().wait(60)
        with pytest.raises(AuthFailedError):
            client.exists("/")
        eventually(lambda: client.client_state == KeeperState.CLOSED, "the client is closed")


def test_plain_kazoo_client_raises_access_denied_on_acquire(strict: LocalEnsemble) -> None:
    with strict.client() as client, pytest.raises(AccessDenied, match="sasl="):
        FencedLock(client, "a").acquire(timeout=60.0)


def test_connection_limit_error_names_max_client_cnxns(strict: LocalEnsemble) -> None:
    def connect_as_the_second() -> None:
        # may itself exceed the limit until earlier connections close
        with socket.create_connection(("127.0.0.1", strict.nodes[0].port)):
            zkfence.connect(strict.hosts, connect_timeout=0.5)

    assert isinstance(eventually_raises(ZkfenceError, "maxClientCnxns", connect_as_the_second), NotConnected)
