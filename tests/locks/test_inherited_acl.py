"""Tests for ACL inheritance: without an explicit ACL, new nodes get the ACL of their namespace."""

import asyncio

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, READ_ACL_UNSAFE, make_digest_acl

import zkfence.aio
from tests.locks.test_security import list_subtree
from tests.tools.proxy import Proxy, of
from tests.tools.waiting import eventually
from zkfence import AccessDenied, FencedLock, FencedSemaphore, Token
from zkfence._admin._repair import repair

GET_ACL = 6
ADMIN = make_digest_acl("admin", "pw", all=True)
RED, BLUE = (make_digest_acl(team, "pw", read=True, write=True, create=True, delete=True) for team in ("red", "blue"))


@pytest.fixture
def login(connect):
    return lambda user, **options: connect(auth=[("digest", f"{user}:pw")], **options)


def acls_below(zk, path):
    return {tuple(zk.get_acls(each)[0]) for each in list_subtree(zk, path)}


def test_all_created_nodes_inherit_acl(login, zkfence_namespace, monkeypatch):
    zk, options = login("admin"), {"namespace": zkfence_namespace}
    zk.create(zkfence_namespace, acl=[ADMIN, RED])
    monkeypatch.setattr(FencedLock, "_ceiling", 2)
    rolled = FencedLock(zk, "rolled", **options)
    for _ in range(3):
        rolled.acquire().release()

    async def inspect():
        async with zkfence.aio.FencedLock(login("admin"), "task", **options):
            return acls_below(zk, zkfence_namespace)

    with rolled.acquire().downgrade(), FencedSemaphore(login("admin"), "pool", permits=2, **options):
        assert asyncio.run(inspect()) == {(ADMIN, RED)}


def test_downgrade_works_if_inherited_acl_denies_writes(login, zkfence_namespace):
    admin = login("admin")
    no_writes = make_digest_acl("red", "pw", read=True, create=True, delete=True, admin=True)
    admin.create(zkfence_namespace, acl=[ADMIN, no_writes])
    FencedLock(admin, "a", namespace=zkfence_namespace).acquire().release()
    lock = FencedLock(login("red"), "a", namespace=zkfence_namespace)
    for _ in range(2):  # the first acquisition reads the ACL
        with lock.acquire().downgrade() as reader:
            reader.check()


def test_repair_inherits_acl(login, zkfence_namespace, in_background):
    zk = login("admin")
    zk.create(zkfence_namespace, acl=[ADMIN, RED])
    repair(zk, Token.of(5, 0), namespace=zkfence_namespace, namespace_id="a" * 32)
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, acl=[ADMIN, RED])
    with lock:
        repairing = in_background(lambda: repair(login("admin"), Token.of(9, 0), namespace=zkfence_namespace))
        eventually(lambda: len(lock.contenders()) == 2, "the repair is queued")
        assert acls_below(zk, zkfence_namespace) == {(ADMIN, RED)}
    repairing.result()


def test_changed_acl_is_inherited_despite_lost_response(zkfence_ensemble, zkfence_namespace):
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as network,
        zkfence.connect(network.address, auth=[("digest", "admin:pw")], session_timeout=30) as zk,
    ):
        FencedLock(zk, "a", namespace=zkfence_namespace).acquire().release()
        zk.set_acls(zkfence_namespace, [ADMIN])
        network.lose_reply(of(GET_ACL))
        lock = FencedLock(zk, "b", namespace=zkfence_namespace)
        with lock:
            assert acls_below(zk, f"{zkfence_namespace}/locks/b") == {(ADMIN,)}
        lock.acquire().release()  # refill the cache, which the reconnect cleared
        zk.set_acls(zkfence_namespace, [ADMIN, RED])
        with lock as grant:
            assert zk.get_acls(grant.path)[0] == [ADMIN], "a warm acquire does not read the ACL"


def test_explicit_acls_take_precedence(login, zkfence_namespace):
    zk = login("admin", default_acl=[ADMIN, BLUE])
    zk.create(zkfence_namespace, acl=[ADMIN])
    for name, acl, expected in [("a", None, [ADMIN, BLUE]), ("b", OPEN_ACL_UNSAFE, OPEN_ACL_UNSAFE)]:
        with FencedLock(zk, name, namespace=zkfence_namespace, acl=acl):
            assert acls_below(zk, f"{zkfence_namespace}/locks/{name}") == {tuple(expected)}


@pytest.mark.parametrize("hardened", [False, True])
def test_worker_without_admin_permission_creates_private_lock(login, zkfence_namespace, caplog, hardened):
    admin = login("admin")
    FencedLock(admin, "a", namespace=zkfence_namespace, acl=[ADMIN, RED]).acquire().release()
    if hardened:
        admin.set_acls(zkfence_namespace, [ADMIN, make_digest_acl("red", "pw", read=True)])
    for red in (login("red"), login("red")):
        FencedLock(red, "b", namespace=zkfence_namespace).acquire().release()
    [[entry]] = acls_below(red, f"{zkfence_namespace}/locks/b")
    assert (entry.perms, entry.id.id[:4]) == (RED.perms, "red:")
    eventually(lambda: "cannot inherit the entries for admin" in caplog.text, "the omission is logged")


def test_inherited_acl_never_locks_out_other_workers(login, zkfence_namespace):
    red = login("red")
    blue = FencedLock(login("blue"), "a", namespace=zkfence_namespace, acl=[RED, BLUE])
    blue.acquire().release()
    with FencedLock(red, "a", namespace=zkfence_namespace) as grant:
        assert blue.contenders()[0].token == grant.token
        assert red.get_acls(grant.path)[0][1:] == READ_ACL_UNSAFE
    with pytest.raises(AccessDenied, match=r"entries for blue .* acl="):
        FencedLock(red, "b", namespace=zkfence_namespace).acquire()
    assert red.get_children(f"{zkfence_namespace}/locks") == ["a"]


def test_acl_is_inherited_after_earlier_use_with_explicit_acl(connect, zkfence_namespace):
    zk = connect(auth=[("digest", "admin:pw")])
    FencedLock(zk, "a", namespace=zkfence_namespace, acl=[ADMIN]).acquire().release()
    with FencedLock(zk, "a", namespace=zkfence_namespace) as grant:
        assert zk.get_acls(grant.path)[0] == [ADMIN]
