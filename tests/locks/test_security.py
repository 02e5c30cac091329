"""Tests for ACLs, permission errors, warnings about open namespaces, credential leaks and SASL."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import (
    ACL,
    CREATOR_ALL_ACL,
    OPEN_ACL_UNSAFE,
    make_acl,
    make_digest_acl,
    make_digest_acl_credential,
)

from tests.tools.waiting import eventually
from zkfence import AccessDenied, FencedLock
from zkfence._session import _acl
from zkfence.testing import LocalEnsemble

ClientFactory = Callable[..., KazooClient]

SECRET = "s3cr3t-of-the-workers"
WORKER = ("digest", f"worker:{SECRET}")
ADMIN = ("digest", "admin:other")


def worker_acl(**permissions: bool) -> ACL:
    return make_digest_acl("worker", SECRET, **permissions)


@pytest.fixture
def client(zkfence_ensemble: LocalEnsemble) -> Iterator[ClientFactory]:
    """Yield a factory for plain kazoo clients with the given credentials."""
    with ExitStack() as stack:
        yield lambda *credentials, **options: stack.enter_context(
            zkfence_ensemble.client(auth_data=list(credentials), **options)
        )


def list_subtree(zk: KazooClient, path: str) -> list[str]:
    found = [path]
    for name in zk.get_children(path):
        found += list_subtree(zk, f"{path}/{name}")
    return found


# --- ACLs of created nodes ---


def test_acl_applies_to_new_nodes_but_not_existing_ones(client: ClientFactory, zkfence_namespace: str) -> None:
    admin, worker = client(ADMIN, WORKER), client(WORKER)
    made_by_others = [make_digest_acl("admin", "other", all=True), worker_acl(read=True, write=True, create=True)]
    admin.create(zkfence_namespace, b"", acl=made_by_others)
    acl = [worker_acl(all=True)]
    with FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl):
        assert admin.get_acls(zkfence_namespace)[0] == made_by_others
        below = list_subtree(worker, zkfence_namespace)[1:]
        assert len(below) == 5, "epoch, locks, the lock, its counter path, the contender"
        for path in below:
            assert worker.get_acls(path)[0] == acl, path


@pytest.mark.parametrize("made", ["by zkfence", "and hardened"])
def test_documented_permissions_are_sufficient(
    client: ClientFactory, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch, made: str
) -> None:
    acl = [worker_acl(create=True, delete=True, read=True, write=True), make_digest_acl("admin", "other", all=True)]
    worker = client(WORKER)
    lock = FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl)
    first = lock.acquire()
    first.release()
    if made == "and hardened":
        counter = first.path.rpartition("/")[0]
        permissions: dict[str, dict[str, bool]] = {
            zkfence_namespace: {"read": True},
            f"{zkfence_namespace}/epoch": {"read": True, "write": True},
            f"{zkfence_namespace}/locks": {"create": True},
            f"{zkfence_namespace}/locks/a": {"create": True, "read": True, "write": True},
            counter: {"create": True, "delete": True, "read": True, "write": True},
        }
        admin = client(ADMIN)
        for path, permitted in permissions.items():
            admin.set_acls(path, [worker_acl(**permitted), make_digest_acl("admin", "other", all=True)])
    with FencedLock(worker, "b", namespace=zkfence_namespace, acl=acl):
        pass
    monkeypatch.setattr(FencedLock, "_ceiling", first.token.sequence + 2)
    tokens = []
    for _ in range(3):
        with lock as grant:
            tokens.append(grant.token)
    assert first.token < tokens[0] < tokens[1] < tokens[2]
    assert tokens[2].epoch > first.token.epoch, "the lock rolled over"


def test_creator_all_acl_requires_authentication(client: ClientFactory, zkfence_namespace: str) -> None:
    with pytest.raises(AccessDenied, match=r"create /t-.*reject an entry of the ACL.*CREATOR_ALL_ACL"):
        FencedLock(client(), "a", namespace=zkfence_namespace, acl=CREATOR_ALL_ACL).acquire(timeout=60)
    with FencedLock(client(WORKER), "a", namespace=zkfence_namespace, acl=CREATOR_ALL_ACL) as grant:
        assert client(WORKER).get_acls(grant.path)[0] == [worker_acl(all=True)]
        with grant.downgrade() as reader:
            assert client(WORKER).get_acls(reader.path)[0] == [worker_acl(all=True)]


def test_sasl_entry_on_a_server_without_sasl_names_the_cause(client: ClientFactory, zkfence_namespace: str) -> None:
    acl = [worker_acl(all=True), make_acl("sasl", "admin", all=True)]
    with pytest.raises(AccessDenied, match="sasl: entry needs servers that have SASL enabled"):
        FencedLock(client(WORKER), "a", namespace=zkfence_namespace, acl=acl).acquire(timeout=60)


def flush_callbacks(zk: KazooClient) -> None:
    """Wait until kazoo has run the callbacks of all earlier requests."""
    last = zk.handler.event_object()
    zk.get_acls_async("/").rawlink(lambda _: last.set())
    assert last.wait(60)


# --- permission errors ---


def expect_denied(lock: FencedLock) -> AccessDenied:
    with pytest.raises(AccessDenied) as caught:
        lock.acquire(timeout=60)
    return caught.value


@pytest.mark.parametrize("credentials", [(), (("digest", "worker:wrong"),)])
def test_unauthorized_client_error_has_permission_and_path(
    client: ClientFactory, zkfence_namespace: str, credentials: tuple[tuple[str, str], ...]
) -> None:
    acl = [worker_acl(all=True)]
    with FencedLock(client(WORKER), "a", namespace=zkfence_namespace, acl=acl):
        error = expect_denied(FencedLock(client(*credentials), "a", namespace=zkfence_namespace, acl=acl))
    assert error.permission == "READ"
    assert error.path.startswith(zkfence_namespace)
    assert f"read {error.path}" in str(error)


@pytest.mark.parametrize(
    ("node", "granted", "permission"),
    [
        ("", {"write": True, "create": True}, "READ"),
        ("/epoch", {"read": True}, "WRITE"),
        ("/locks", {"read": True, "write": True, "delete": True}, "CREATE"),
    ],
)
def test_error_names_missing_permission(
    client: ClientFactory, zkfence_namespace: str, node: str, granted: dict[str, bool], permission: str
) -> None:
    acl = [worker_acl(all=True)]
    worker = client(WORKER)
    FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl).acquire().release()
    worker.set_acls(zkfence_namespace + node, [worker_acl(**granted)])
    error = expect_denied(FencedLock(client(WORKER), "b", namespace=zkfence_namespace, acl=acl))
    assert (error.permission, error.path.startswith(zkfence_namespace)) == (permission, True)
    assert f"no {permission} permission on {zkfence_namespace}{node}. " in str(error)


def test_error_message_includes_chroot(
    client: ClientFactory, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    client().create(zkfence_namespace, b"", acl=[make_acl("world", "anyone", read=True)])
    below = client(hosts=zkfence_ensemble.hosts + zkfence_namespace)
    error = expect_denied(FencedLock(below, "a", namespace="/team"))
    assert f"create {zkfence_namespace}/team: this client has no CREATE permission on {zkfence_namespace}." in str(
        error
    )
    assert error.path == "/team"


# --- warnings about open namespaces ---


@pytest.fixture
def exposure_logs(caplog: pytest.LogCaptureFixture, zkfence_namespace: str) -> Callable[[], list[logging.LogRecord]]:
    """Return a function that lists this namespace's exposure log records, ignoring those from other tests."""
    caplog.set_level(logging.INFO, logger="zkfence.exposure")
    return lambda: [
        record
        for record in caplog.records
        if record.name == "zkfence.exposure" and zkfence_namespace in record.getMessage()
    ]


GetRecords = Callable[[], list[logging.LogRecord]]


@pytest.fixture
def remote(zkfence_ensemble: LocalEnsemble) -> str:
    """Return the ensemble's hosts in a form that zkfence does not recognize as loopback."""
    return zkfence_ensemble.hosts.replace("127.0.0.1", "127.1")


def test_open_namespace_warns_once_per_client_and_namespace(
    client: ClientFactory, zkfence_namespace: str, exposure_logs: GetRecords, remote: str
) -> None:
    zk = client(hosts=remote)
    for name in "ab":
        FencedLock(zk, name, namespace=zkfence_namespace).acquire().release()
    eventually(lambda: len(exposure_logs()) == 1, "the exposure is logged")
    FencedLock(zk, "a", namespace=f"{zkfence_namespace}/other").acquire().release()
    eventually(lambda: len(exposure_logs()) == 2, "the second namespace is logged")
    first, second = exposure_logs()
    assert first.levelno == logging.WARNING
    assert f"namespace {zkfence_namespace} is open to" in first.getMessage()
    assert f"write, create, delete, admin at {zkfence_namespace}/epoch" in first.getMessage()
    assert f"namespace {zkfence_namespace}/other" in second.getMessage()


def test_open_namespace_on_loopback_is_logged_at_info_level(
    client: ClientFactory, zkfence_namespace: str, exposure_logs: GetRecords
) -> None:
    FencedLock(client(), "a", namespace=zkfence_namespace).acquire().release()
    eventually(lambda: len(exposure_logs()) == 1, "the exposure is logged")
    assert exposure_logs()[0].levelno == logging.INFO


@pytest.mark.parametrize(
    ("host", "local"),
    [
        ("localhost", True),
        ("127.0.0.1", True),
        ("127.8.9.10", True),
        ("::1", True),
        ("[::1]", True),
        ("10.0.0.1", False),
        ("zk1", False),
        ("localhost.example.com", False),
        ("2001:db8::1", False),
    ],
)
def test_loopback_host_detection(host: str, local: bool) -> None:
    assert _acl._is_loopback(host) is local


@pytest.mark.parametrize("node", ["", "/locks", "/epoch"])
@pytest.mark.parametrize("permission", ["create", "write", "delete", "admin"])
def test_warning_names_node_with_world_permissions(
    client: ClientFactory, zkfence_namespace: str, exposure_logs: GetRecords, node: str, permission: str
) -> None:
    acl = [worker_acl(all=True)]
    worker = client(WORKER)
    FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl).acquire().release()
    worker.set_acls(zkfence_namespace + node, [worker_acl(all=True), make_acl("world", "anyone", **{permission: True})])
    FencedLock(client(WORKER), "a", namespace=zkfence_namespace, acl=acl).acquire().release()
    eventually(lambda: len(exposure_logs()) == 1, "the exposure is logged")
    assert f"world:anyone may {permission} at {zkfence_namespace}{node}." in exposure_logs()[0].getMessage()


@pytest.mark.parametrize(
    ("acl", "why"),
    [
        ([worker_acl(all=True)], "it is closed"),
        ([worker_acl(all=True), make_acl("world", "anyone", read=True)], "reading is no change"),
        (OPEN_ACL_UNSAFE, "it is open on purpose"),
    ],
)
def test_restricted_or_explicitly_open_acl_is_not_reported(
    client: ClientFactory, zkfence_namespace: str, exposure_logs: GetRecords, acl: list[ACL], why: str
) -> None:
    worker = client(WORKER)
    FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl).acquire().release()
    flush_callbacks(worker)
    assert exposure_logs() == [], why


def test_unreadable_acl_neither_blocks_acquire_nor_hides_warning(
    client: ClientFactory, zkfence_namespace: str, exposure_logs: GetRecords
) -> None:
    acl = [worker_acl(all=True)]
    worker = client(WORKER)
    FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl).acquire().release()
    worker.set_acls(zkfence_namespace, [worker_acl(all=True), make_acl("world", "anyone", write=True)])
    worker.set_acls(f"{zkfence_namespace}/locks", [worker_acl(create=True)])
    with FencedLock(client(WORKER), "b", namespace=zkfence_namespace, acl=acl) as grant:
        eventually(lambda: len(exposure_logs()) == 1, "the readable node is reported")
        grant.check()
    assert f"world:anyone may write at {zkfence_namespace}." in exposure_logs()[0].getMessage()


# --- credentials ---


def test_credentials_never_appear_in_logs_or_errors(
    client: ClientFactory, zkfence_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    digest = make_digest_acl_credential("worker", SECRET)
    acl = [worker_acl(all=True), make_acl("world", "anyone", write=True)]
    worker = client(WORKER)
    lock = FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl)
    with lock as grant:
        worker.delete(grant.path)
        assert grant.lost.wait(60)
        texts = [repr(lock), repr(grant)]
    for node in ("/epoch", "/locks"):
        worker.set_acls(zkfence_namespace + node, [worker_acl(admin=True)])
    texts += [str(expect_denied(FencedLock(client(WORKER), "b", namespace=zkfence_namespace, acl=acl)))]
    flush_callbacks(worker)
    eventually(lambda: f"token {grant.token.dotted} is lost" in caplog.text, "the loss is logged")
    ours = [record for record in caplog.records if record.name.startswith("zkfence")]
    assert ours
    texts += [record.getMessage() + str(record.__dict__) for record in ours]
    for text in texts:
        assert SECRET not in text
        assert digest.partition(":")[2] not in text


# --- SASL ---

_JAAS = f"""
Server {{
    org.apache.zookeeper.server.auth.DigestLoginModule required
    user_worker="{SECRET}"
    user_visitor="other";
}};
"""


@pytest.fixture(scope="module")
def sasl_ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalEnsemble]:
    jaas: Path = tmp_path_factory.mktemp("sasl") / "jaas.conf"
    jaas.write_text(_JAAS)
    with LocalEnsemble(
        config={"authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"},
        jvm_options=[f"-Djava.security.auth.login.config={jaas}", "-Dzookeeper.fips-mode=false"],
    ) as ensemble:
        yield ensemble


def sasl_options(username: str, password: str) -> dict[str, Any]:
    return {"mechanism": "DIGEST-MD5", "username": username, "password": password}


@pytest.mark.slow
def test_sasl_acl_admits_only_listed_user(
    sasl_ensemble: LocalEnsemble, zkfence_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, logger="zkfence")
    acl = [make_acl("sasl", "worker", all=True)]
    with (
        sasl_ensemble.client(sasl_options=sasl_options("worker", SECRET)) as worker,
        sasl_ensemble.client(sasl_options=sasl_options("visitor", "other")) as visitor,
        sasl_ensemble.client() as anonymous,
        FencedLock(worker, "a", namespace=zkfence_namespace, acl=acl) as grant,
    ):
        assert [worker.get_acls(path)[0] for path in list_subtree(worker, zkfence_namespace)] == [acl] * 6
        for unauthorized in (visitor, anonymous):
            error = expect_denied(FencedLock(unauthorized, "a", namespace=zkfence_namespace, acl=acl))
            assert (error.permission, error.path.startswith(zkfence_namespace)) == ("READ", True)
        grant.check()
    assert SECRET not in "".join(record.getMessage() for record in caplog.records if record.name.startswith("zkfence"))
