"""Tests for Kerberos authentication against a real KDC."""

import os
import socket
import subprocess
from contextlib import closing, suppress

import pytest
from kazoo.protocol.connection import _CONNECTION_DROP
from kazoo.security import make_acl

import zkfence
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import AccessDenied, FencedLock, NotConnected
from zkfence.testing import LocalEnsemble
from zkfence_receivers.testing._server import LocalServer, find_binary

pytestmark = pytest.mark.slow

WORKER = "worker@ZKFENCE.TEST"
SERVER = "zookeeper/127.0.0.1@ZKFENCE.TEST"
DEFAULT = {"mechanism": "GSSAPI"}
EXPLICIT = DEFAULT | {"principal": WORKER}
# Without the first six settings, Kerberos would query DNS.
CONFIG = """
[libdefaults]
    dns_canonicalize_hostname = false
    dns_lookup_kdc = false
    dns_lookup_realm = false
    dns_uri_lookup = false
    qualify_shortname = ""
    rdns = false
    default_realm = ZKFENCE.TEST
    udp_preference_limit = 1
[realms]
    ZKFENCE.TEST = {{
        kdc = {address}
        kdc_listen = {address}
        kdc_tcp_listen = {address}
        database_name = {files}/principals
        key_stash_file = {files}/stash
    }}
[logging]
    default = STDERR
"""


def run(*command):
    subprocess.run(command, check=True, timeout=TIMEOUT)


class Kdc(LocalServer):
    _kind = "kdc"

    def __init__(self, files):
        super().__init__()
        self.files = files

    def kinit(self):
        """Get a new ticket, which discards the cached service tickets."""
        run("kinit", "-k", "-t", self.files / "keytab", WORKER)

    def _find(self):
        return find_binary("krb5kdc", None, [], "Run scripts/setup.sh all")

    def _prepare(self, binary):
        (self.files / "krb5.conf").write_text(CONFIG.format(address=f"{self.host}:{self.port}", files=self.files))
        if not (self.files / "keytab").exists():
            run("kdb5_util", "-P", "secret", "create", "-s")
            for principal in (WORKER, SERVER):
                run("kadmin.local", "add_principal", "-randkey", principal)
            run("kadmin.local", "ktadd", "-k", self.files / "keytab", WORKER, SERVER)
        return [binary, "-n"]

    def _is_ready(self, pid):
        with suppress(OSError), closing(socket.create_connection((self.host, self.port))):
            return True
        return False


@pytest.fixture(scope="module")
def kdc(tmp_path_factory):
    files = tmp_path_factory.mktemp("kerberos")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{os.environ['PATH']}:/usr/sbin")
        patch.setenv("KRB5_CONFIG", f"{files}/krb5.conf")
        patch.setenv("KRB5_KDC_PROFILE", f"{files}/krb5.conf")
        patch.setenv("KRB5CCNAME", f"FILE:{files}/cache")
        patch.setenv("KRB5_CLIENT_KTNAME", f"{files}/absent")
        with Kdc(files) as server:
            yield server


@pytest.fixture(scope="module")
def hosts(kdc):
    jaas = kdc.files / "jaas.conf"
    jaas.write_text(
        "Server { com.sun.security.auth.module.Krb5LoginModule required isInitiator=false storeKey=true "
        f'useKeyTab=true keyTab="{kdc.files}/keytab" principal="{SERVER}"; }};'
    )
    config = {"authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"}
    options = [f"-Djava.security.auth.login.config={jaas}", f"-Djava.security.krb5.conf={kdc.files}/krb5.conf"]
    with LocalEnsemble(durable=False, config=config, jvm_options=options) as ensemble:
        with zkfence.connect(ensemble.hosts) as client:
            client.ensure_path("/zkfence")  # a login without an ACL does not create it
        yield ensemble.hosts


@pytest.fixture(autouse=True)
def ticket(kdc):
    kdc.kinit()


@pytest.mark.parametrize(("sasl", "error"), [(DEFAULT, AccessDenied), (EXPLICIT, NotConnected)])
def test_first_connection_reports_missing_ticket(hosts, sasl, error):
    run("kdestroy")
    with pytest.raises(error, match=r"Kerberos failed .*cache.*kinit"):
        zkfence.connect(hosts, sasl=sasl, connect_timeout=TIMEOUT)


def test_restarted_client_does_not_wait_for_ticket(hosts):
    with zkfence.connect(hosts, sasl=DEFAULT, connect_timeout=TIMEOUT) as client:
        client.stop()
        run("kdestroy")
        states = []
        client.add_listener(states.append)
        client.start_async()
        eventually(lambda: "LOST" in states, "the client gives up")


@pytest.mark.parametrize("sasl", [DEFAULT, EXPLICIT], ids=["default principal", "explicit principal"])
@pytest.mark.parametrize("fault", ["KDC is down", "no ticket"])
def test_lock_survives_kerberos_failure_during_reconnect(kdc, hosts, sasl, fault, caplog):
    with (
        zkfence.connect(hosts, sasl=sasl, session_timeout=60, connect_timeout=TIMEOUT) as client,
        FencedLock(client, f"{fault} {len(sasl)}") as grant,
    ):
        kdc.kinit()
        if fault == "no ticket":
            run("kdestroy")
        kdc.kill()
        try:
            client._call(_CONNECTION_DROP, None)
            eventually(lambda: "Kerberos failed" in caplog.text or client.state == "LOST", "the reconnect fails")
        finally:
            kdc.restart()
        kdc.kinit()

        FencedLock(client, "another").acquire(timeout=TIMEOUT).release()
        assert zkfence.is_current(client, grant.stamp("a"))


def test_holder_without_ticket_loses_its_lock_and_recovers(kdc, hosts):
    with (
        zkfence.connect(hosts, sasl=DEFAULT, session_timeout=6, connect_timeout=TIMEOUT) as client,
        zkfence.connect(hosts, sasl=DEFAULT, session_timeout=60, connect_timeout=TIMEOUT) as other,
    ):
        lock = FencedLock(client, "report")
        with lock as grant:
            run("kdestroy")
            client._call(_CONNECTION_DROP, None)
            with FencedLock(other, "report").acquire(timeout=TIMEOUT):
                assert grant.remaining() == 0
            kdc.kinit()
        lock.acquire(timeout=TIMEOUT).release()


def test_acl_needs_the_realm(hosts):
    with zkfence.connect(hosts, sasl=DEFAULT, connect_timeout=TIMEOUT) as client:
        for name in (WORKER, "worker"):
            client.create(f"/{name}", acl=[make_acl("sasl", name, all=True)])
        FencedLock(client, "a", namespace=f"/{WORKER}").acquire(timeout=TIMEOUT).release()
        with pytest.raises(AccessDenied):
            FencedLock(client, "a", namespace="/worker").acquire(timeout=TIMEOUT)
