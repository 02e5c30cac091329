"""Tests for `connect()`: argument validation, name resolution, credentials and redaction of secrets."""

import logging
import math
import socket
import sys
import traceback
import warnings
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.protocol.connection import _CONNECTION_DROP
from kazoo.protocol.serialization import SASL, Auth, Connect
from kazoo.security import CREATOR_ALL_ACL

import zkfence
from tests.tools.waiting import eventually, eventually_raises
from zkfence import NotConnected
from zkfence._client._client import RedactingLogger
from zkfence._client._hosts import read_hosts
from zkfence.testing import LocalEnsemble

from .conftest import Proxy


@pytest.mark.parametrize(
    "hosts",
    [
        *("", " ", "/", "/chroot", ",", "zk://", ":2181", "zk1:", "zk1:port", "zk1:0", "zk1:65536", "zk1:-1"),
        *("::1", "[::1", "[::1]:x", "zk 1:2181", "zk1:21 81", "zk1 zk2", "zk..example", "http://zk1:2181"),
        *("user@zk1", "zk1?x", "zk1#x", "zk1/a/../b", "zk1/./a", "zk1/a\nb", "zk1/\N{GRINNING FACE}"),
        *("zk1:2181/a,zk2:2181/a", "zk1:2181/a, zk2:2181", "zk1/a/b,zk2/a/b,zk3/a/b", "zk1/a/,zk2/a/", "zk1/,zk2/"),
    ],
)
def test_invalid_hosts_are_rejected(hosts: str) -> None:
    with pytest.raises(ValueError, match="hosts="):
        zkfence.connect(hosts)


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ("zk1", "zk1"),
        ("zk1:1,my_zk:65535", "zk1:1,my_zk:65535"),
        ("zk1:2181 , zk2:2181 ", "zk1:2181,zk2:2181"),
        ("zk1,\n  zk2,\n", "zk1,zk2"),
        ("zk1/eu,us/shop:v2", "zk1/eu,us/shop:v2"),
        ("zk1,,zk2,/a", "zk1,zk2/a"),
        ("127.0.0.1:2181/a@b/ä\n", "127.0.0.1:2181/a@b/ä"),
        ("[::1]:2181,[fe80::1],zk/a", "[::1]:2181,[fe80::1],zk/a"),
        ("zk://zk1:2181,zk2:2181/a", "zk1:2181,zk2:2181/a"),
    ],
)
def test_hosts_are_normalized(hosts: str, expected: str) -> None:
    assert read_hosts(hosts) == expected
    assert zkfence.Client(hosts).hosts == KazooClient(expected).hosts


@pytest.mark.parametrize(
    "hosts", ["worker:geheim@zk1:2181", "zk1,worker:geheim@zk2/a", "zk://worker:ge/heim@zk1", "worker:#geheim@zk1"]
)
def test_password_in_hosts_is_not_leaked(hosts: str) -> None:
    with pytest.raises(ValueError, match="auth=") as caught:
        zkfence.connect(hosts)
    assert "heim" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("hosts", [2181, b"zk1:2181", ["zk1:2181"]])
def test_hosts_must_be_string(hosts: Any) -> None:
    with pytest.raises(TypeError, match="hosts must be a string"):
        zkfence.connect(hosts)


@pytest.mark.parametrize("name", ["session_timeout", "connect_timeout"])
@pytest.mark.parametrize("value", [0, -1, math.nan, math.inf, 1e300])
def test_timeout_must_be_positive_and_finite(name: str, value: float) -> None:
    with pytest.raises(ValueError, match=name):
        zkfence.connect("zk1", **{name: value})


@pytest.mark.parametrize("name", ["session_timeout", "connect_timeout"])
@pytest.mark.parametrize("value", [b"10", True, [1]])
def test_timeout_of_wrong_type_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(TypeError, match=name):
        zkfence.connect("zk1", **{name: value})


@pytest.mark.parametrize(
    ("kazoo_name", "zkfence_name"),
    [("use_ssl", "tls"), ("verify_certs", "verify"), ("auth_data", "auth"), ("timeout", "session_")],
)
def test_kazoo_argument_name_error_suggests_replacement(kazoo_name: str, zkfence_name: str) -> None:
    with pytest.raises(TypeError, match=f"takes {zkfence_name}"):
        zkfence.connect("zk1", **{kazoo_name: 1})


def test_unknown_argument_and_handler_are_rejected() -> None:
    with pytest.raises(
        TypeError, match=r"connect\(\) has no argument nonsense=: valid arguments are acl, auth, .*, client_id, "
    ):
        zkfence.connect("zk1", nonsense=1)
    with pytest.raises(TypeError, match=r"has no argument sesion_timeout=: did you mean session_timeout=\?"):
        zkfence.connect("zk1", sesion_timeout=1)
    with pytest.raises(TypeError, match="handler"):
        zkfence.connect("zk1", handler=object())


@pytest.mark.parametrize("auth", ["digest", ["ab"], [("digest",)], [("digest", b"anna:geheim")], 7, [("digest", 1)]])
def test_malformed_auth_is_rejected_without_leaking_it(auth: Any) -> None:
    with pytest.raises(TypeError, match="auth must be a list of pairs") as caught:
        zkfence.connect("zk1", auth=auth)
    assert "geheim" not in str(caught.value)


def test_refused_connection_is_reported_with_cause(closed_address: str) -> None:
    eventually_raises(
        NotConnected, f"{closed_address}: .*refused", lambda: zkfence.connect(closed_address, connect_timeout=0.3)
    )


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Patch DNS to resolve only the host names in the returned name-to-address dict."""
    known: dict[str, str] = {}
    real_getaddrinfo = socket.getaddrinfo

    def fake_getaddrinfo(host: str, *how: Any, **more: Any) -> Any:
        if not host[0].isdecimal() and host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real_getaddrinfo(known.get(host, host), *how, **more)

    monkeypatch.setattr(socket, "getaddrinfo", fake_getaddrinfo)
    return known


def test_unresolvable_host_is_reported(names: dict[str, str], closed_address: str) -> None:
    reasons = f"zk-typo:2181: .*not known; {closed_address}: .*refused"
    eventually_raises(NotConnected, reasons, lambda: zkfence.connect(f"zk-typo,{closed_address}", connect_timeout=0.3))


def test_failed_dns_lookup_is_retried(
    names: dict[str, str], zkfence_ensemble: LocalEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    with zkfence.Client(f"zk.example:{zkfence_ensemble.nodes[0].port}") as client:
        live = client.start_async()
        eventually(lambda: "Cannot resolve zk.example" in caplog.text, "the name was looked up")
        names["zk.example"] = "127.0.0.1"
        assert live.wait(60)


def test_session_survives_dns_outage(
    names: dict[str, str],
    zkfence_ensemble: LocalEnsemble,
    connect: Callable[..., zkfence.Client],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names["zk.example"] = "127.0.0.1"
    client = connect(f"zk.example:{zkfence_ensemble.nodes[0].port}")
    session, states, real_getaddrinfo = client.client_id, list[str](), socket.getaddrinfo

    def fake_getaddrinfo(host: str, *how: Any, **more: Any) -> Any:
        if host == "zk.example":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real_getaddrinfo(host, *how, **more)

    monkeypatch.setattr(socket, "getaddrinfo", fake_getaddrinfo)
    client.add_listener(states.append)
    client._call(_CONNECTION_DROP, None)
    eventually(lambda: "CONNECTED" in states, "connected again")
    assert client.client_id == session


def test_connects_to_ipv6_address(
    proxy6: Proxy, connect: Callable[..., zkfence.Client], zkfence_namespace: str
) -> None:
    client = connect(f"[::1]:{proxy6.port}")
    client.create(zkfence_namespace)
    assert client.command(b"ruok") == "imok"


def test_chroot_is_applied_and_warns_if_missing(
    zk: zkfence.Client, connect: Callable[..., zkfence.Client], zkfence_namespace: str
) -> None:
    hosts = ",".join(f"{host}:{port}" for host, port in zk.hosts) + zkfence_namespace
    with pytest.warns(UserWarning, match="the chroot does not exist"):
        connect(hosts)
    zk.create(zkfence_namespace)
    with warnings.catch_warnings(action="error"):
        client = connect(hosts)
    client.create("/a")
    events: list[str | None] = []
    client.get("/a", watch=lambda event: events.append(event.path))
    transaction = client.transaction()
    transaction.create("/a/b")
    assert transaction.commit() == ["/a/b"]
    assert zk.exists(f"{zkfence_namespace}/a/b") is not None


def test_secrets_are_never_logged(
    connect: Callable[..., zkfence.Client],
    zkfence_namespace: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(1)
    client = connect(auth=[("digest", "anna:geheim")])
    client.create(zkfence_namespace, acl=CREATOR_ALL_ACL)
    assert client.add_auth("digest", "bert:auchgeheim") is True
    assert client.client_id is not None
    password = client.client_id[1]
    states: list[str] = []
    client.add_listener(states.append)
    client._call(_CONNECTION_DROP, None)  # reconnecting sends the session password
    eventually(lambda: "CONNECTED" in states, "connected again")
    assert client.get(zkfence_namespace)[0] == b""
    assert "Sending request" in caplog.text
    for secret in ("geheim", password.hex(), repr(password)[2:-1]):
        assert secret not in caplog.text
        assert secret not in repr(client)


def test_redacting_logger_hides_secrets_and_keeps_call_site(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(1, "x")
    logger = RedactingLogger(logging.getLogger("x"))
    logger.debug("sent %s", Auth(0, "digest", "anna:geheim"))
    logger.debug("sent %s", SASL(b"geheim"))
    logger.debug("sent %s", Connect(0, 1, 2, 3, b"geheim", False))
    logger.debug("session_passwd: %s", b"geheim")
    assert "geheim" not in caplog.text
    assert "anna" not in caplog.text
    assert "scheme='digest'" in caplog.text
    assert [record.filename for record in caplog.records] == ["test_connect.py"] * 3


def test_credentials_apply_to_first_request(
    connect: Callable[..., zkfence.Client], zk: zkfence.Client, zkfence_namespace: str
) -> None:
    connect(auth=[("digest", "anna:geheim")]).create(zkfence_namespace, acl=CREATOR_ALL_ACL)
    with pytest.raises(NoAuthError):
        zk.get(zkfence_namespace)


def test_rejected_credentials_raise_access_denied(connect: Callable[..., zkfence.Client]) -> None:
    with pytest.raises(zkfence.AccessDenied, match="rejected the credentials"):
        connect(auth=[("nonsense", "x")])


def test_unusable_sasl_options_fail_before_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    for sasl, why in (
        ({}, "needs a mechanism"),
        ({"mechanism": "DIGEST-MD5", "username": "anna"}, "needs a username and a password"),
    ):
        with pytest.raises(ValueError, match=why):
            zkfence.connect("zk1", sasl=sasl)
    monkeypatch.setitem(sys.modules, "puresasl.mechanisms", None)
    with pytest.raises(ImportError, match=r"pip install 'zkfence\[sasl\]'"):
        zkfence.connect("zk1", sasl={"mechanism": "GSSAPI"})
