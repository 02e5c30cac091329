"""Tests for ACL inheritance: without an explicit ACL, new nodes get the ACL of their namespace."""

import asyncio

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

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
        zk.ensure_path(zkfence_namespace)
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


def test_worker_without_admin_permission_inherits_its_own_entry(login, zkfence_namespace):
    FencedLock(login("red"), "a", namespace=zkfence_namespace, acl=[RED]).acquire().release()
    red = login("red")
    with FencedLock(red, "b", namespace=zkfence_namespace):
        [[entry]] = acls_below(red, f"{zkfence_namespace}/locks/b")
    assert (entry.perms, entry.id.id[:4]) == (RED.perms, "red:")


@pytest.mark.parametrize("other", [ADMIN, BLUE], ids=["administrator", "worker"])
@pytest.mark.parametrize("name", ["a", "new"])
def test_worker_that_cannot_copy_an_entry_creates_nothing(login, zkfence_namespace, other, name):
    red = login("red")
    complete = FencedLock(login("red"), "a", namespace=zkfence_namespace, acl=[RED, other])
    complete.acquire().release()
    before = list_subtree(red, zkfence_namespace)
    with pytest.raises(AccessDenied, match=r"entries for (admin|blue) .* acl="):
        FencedLock(red, name, namespace=zkfence_namespace).acquire()
    assert list_subtree(red, zkfence_namespace) == before
    FencedLock(red, name, namespace=zkfence_namespace, acl=[RED, other]).acquire().release()


def test_login_without_an_acl_creates_no_namespace(login, zkfence_namespace):
    zk, namespace = login("red"), f"{zkfence_namespace}/team/locks"

    async def acquire():
        await zkfence.aio.FencedLock(zk, "a", namespace=namespace).acquire()

    for attempt in (
        FencedLock(zk, "a", namespace=namespace).acquire,
        lambda: asyncio.run(acquire()),
        lambda: repair(zk, Token.of(5, 0), namespace=namespace, namespace_id="a" * 32),
    ):
        with pytest.raises(AccessDenied, match=r"has no ACL.*ZKFENCE_ACL"):
            attempt()
        assert zk.exists(zkfence_namespace) is None


@pytest.mark.parametrize(("acl", "scheme"), [("auth::cdrwa", "digest"), ("world:anyone:cdrwa", "world")])
def test_login_without_an_acl_works_once_the_namespace_exists(login, zkfence_namespace, acl, scheme):
    zk = login("red")
    lock = FencedLock(zk, "a", namespace=zkfence_namespace)
    with pytest.raises(AccessDenied, match=acl):
        lock.acquire()
    FencedLock(login("red", acl=acl), "b", namespace=zkfence_namespace).acquire().release()
    with lock:
        [[entry]] = acls_below(zk, zkfence_namespace)
    assert entry.id.scheme == scheme


def test_acl_is_inherited_after_earlier_use_with_explicit_acl(connect, zkfence_namespace):
    zk = connect(auth=[("digest", "admin:pw")])
    FencedLock(zk, "a", namespace=zkfence_namespace, acl=[ADMIN]).acquire().release()
    with FencedLock(zk, "a", namespace=zkfence_namespace) as grant:
        assert zk.get_acls(grant.path)[0] == [ADMIN]
