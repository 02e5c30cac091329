"""Tests for `retire_marks`: stale holders stay rejected and valid grants are accepted.

The simulator covers the race conditions.
"""

import asyncio
import json
import shlex
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace

import pytest
import redis.asyncio
from kazoo.security import make_acl
from typer.testing import CliRunner

import zkfence
from tests.cli.tools.receiver_command import run
from tests.receivers.http.tools.http_server import serving
from tests.tools.tiers import slow
from zkfence import FencedLock, FencedSemaphore
from zkfence._admin import _locks, _repair, _retire
from zkfence._core._layout import PLACEHOLDER, Layout, marker_path
from zkfence._core._shared_epoch import share_epoch
from zkfence._locks._lock import run_steps
from zkfence._session._session import Session
from zkfence.cli._app import app
from zkfence.verify import Recorder, check, read_history
from zkfence_receivers import (
    FileReceiver,
    HttpReceiver,
    MemoryReceiver,
    Mode,
    MySQLReceiver,
    PostgresReceiver,
    ReceiverError,
    RedisReceiver,
    SqliteReceiver,
    StaleToken,
    Stamp,
    Token,
    TokenRegressed,
    WrongNamespace,
    aio,
    gateway,
)


class Shop:
    def __init__(self, zk, namespace):
        self.zk, self.namespace, self.store = zk, namespace, MemoryReceiver()

    def lock(self, name):
        return FencedLock(self.zk, name, namespace=self.namespace)

    def finish(self, name, store=None):
        """Claim a resource, remove all idle locks, and return the delegate."""
        with self.lock(name) as grant:
            (store or self.store).claim(name, grant)
            delegate = grant.delegate()
        _locks.tidy(self.zk, _locks.find_idle(self.zk, 0, namespace=self.namespace))
        return delegate

    def retire(self, prefix="order-", **options):
        return zkfence.retire_marks(self.zk, self.store, prefix, namespace=self.namespace, **options)


@pytest.fixture
def shop(zk, zkfence_namespace):
    return Shop(zk, zkfence_namespace)


def test_stale_holder_is_rejected_after_mark_is_retired(shop):
    stale = shop.finish("order-1")
    handle = shop.store.claim("order-1", stale)
    shop.store.claim("with data", stale).write(b"kept")
    shop.finish("user-1")
    assert (shop.retire(dry_run=True).retired, shop.store._floors()) == (1, {})
    done = shop.retire()
    assert (done.retired, done.oldest_lock, shop.store.mark("order-1")) == (1, None, None)
    assert None not in (shop.store.mark("with data"), shop.store.mark("user-1"))
    assert shop.retire() == replace(done, retired=0)
    for attempt in (handle.read, lambda: handle.write(b"late"), lambda: shop.store.claim("order-1", stale)):
        with pytest.raises(StaleToken, match=f"below the floor {done.floor.dotted}"):
            attempt()

    shop.finish("order-1")
    with pytest.raises(StaleToken):
        shop.store.claim("order-1", replace(stale, mode=Mode.READ))
    shop.retire()
    shop.store.claim("order-1", Stamp(Token(1), "other/lock"))
    with pytest.raises(StaleToken):
        handle.write(b"late")


def test_floor_stays_below_all_existing_locks(shop):
    shop.finish("order-0")
    with FencedSemaphore(shop.zk, "order-é/1", permits=2, namespace=shop.namespace) as grant:
        shop.lock("order-2").acquire().release()
        done = shop.retire()
        assert (done.retired, done.oldest_lock, done.oldest_lock_in_use) == (1, "order-é/1", True)
        assert shop.retire("order-é/1#").oldest_lock == grant.lock_name
        shop.store.claim("late claim", grant)
    assert not shop.retire("").oldest_lock_in_use


def test_cached_shared_epoch_is_not_used_below_floor(shop, other_zk):
    late = Shop(other_zk, shop.namespace)
    late.lock("user-0").acquire().release()
    session, layout = Session.of(other_zk), Layout(shop.namespace)
    namespace = session.cache.namespace(shop.namespace)
    run_steps(session, share_epoch, layout, layout.lock("other"), namespace)
    assert namespace.shared is not None
    shop.retire()
    with late.lock("order-1") as grant:
        shop.store.claim("order-1", grant)


def test_partially_created_lock_does_not_block_mark_retirement(shop):
    shop.finish("order-1")
    for name in ("order-abandoned", "order-stalled"):
        path = shop.zk.create(f"{shop.namespace}/locks/{name}", PLACEHOLDER)
    marker = shop.zk.create(marker_path(path, "guid"), ephemeral=True)
    assert shop.retire(dry_run=True).retired == 1
    assert shop.zk.exists(marker)
    assert shop.retire().retired == 1
    assert not shop.zk.exists(marker)
    shop.finish("order-stalled")


def test_unreadable_lock_aborts_retirement(shop):
    shop.finish("order-1")
    shop.zk.create(f"{shop.namespace}/locks/order-secret", acl=[make_acl("world", "anyone", delete=True)])
    with pytest.raises(zkfence.AccessDenied, match="order-secret"):
        shop.retire()
    assert shop.store._floors() == {}


@pytest.mark.parametrize("change", ["rebuilt", "restored", "deleted"])
def test_floor_is_not_taken_from_a_namespace_that_changed_during_the_scan(shop, change):
    for number in range(5):
        stale = shop.finish(f"order-{number}")
    shop.lock("order-idle").acquire().release()
    (identity, _), changed = shop.zk.get(shop.namespace), []

    def replace_namespace(*_):
        if not changed:
            changed.append(shop.zk.delete(shop.namespace, recursive=True))
            if change != "deleted":
                shop.lock("order-new").acquire().release()
            if change == "restored":  # the same id, with a lower epoch
                shop.zk.set(shop.namespace, identity)

    def retire():
        options = {"namespace": shop.namespace, "all_upgraded": False, "dry_run": False, "close": False, "force": False}
        return _retire.retire(shop.zk, shop.store, "order-", on_locks=replace_namespace, **options)

    if change == "deleted":
        with pytest.raises(zkfence.RepairRefused, match="there is no namespace"):
            retire()
    else:
        done = retire()
        assert (done.retired, done.oldest_lock) == (0, "order-new")
    assert shop.store.mark("order-4").token == stale.token


def test_floor_above_zookeeper_epoch_is_reported_and_repaired(shop):
    namespace_id = shop.finish("order-1").lock.partition("/")[0]
    floor = shop.store._raise_floor(f"{namespace_id}/order-", Token.of(50, 0), all_upgraded=False)
    assert shop.retire().floor == floor
    with pytest.raises(TokenRegressed, match=r"epoch raise --above 1000050\.0"):
        shop.finish("order-2")
    _repair.repair(shop.zk, floor, namespace=shop.namespace)
    shop.finish("order-2")


@pytest.mark.parametrize("name", ["order-7", "order-[1] it's *"])
def test_stalled_retirement_warns_with_command_that_ends_it(
    shop, zkfence_ensemble, tmp_path, name, monkeypatch, caplog
):
    shop.lock(name).acquire().release()
    assert shop.retire().warning is None, "a young lock may be temporary"
    monkeypatch.setattr(_retire, "_STALL_AGE", 0)
    done = shop.retire()
    assert 0 <= done.oldest_lock_age < 600
    assert f"lock {name!r} was opened 0 minutes ago" in done.warning
    assert done.warning in caplog.text
    SqliteReceiver(path := str(tmp_path / "shop.db")).close()
    ended = run("retire", path, "order-", "--json", "--zk", zkfence_ensemble.hosts, "--namespace", shop.namespace)
    assert (ended.status, json.loads(ended.stdout)["warning"]) == (0, done.warning)
    assert f"WARNING  {done.warning}" in ended.stderr

    shop.lock("user-1").acquire().release()
    assert CliRunner().invoke(app, shlex.split(done.warning.split("`")[1])[1:], input="y\n").exit_code == 0
    assert shop.zk.get_children(f"{shop.namespace}/locks") == ["user-1"]
    assert shop.retire().warning is None


@pytest.fixture
def rebuilt(shop):
    """Return a lost ensemble's stamp for order-1, and the stamp of an interim holder that has replaced it."""
    for number in range(5):
        shop.finish(f"order-{number}")
    shop.retire()
    with shop.lock("order-1") as grant:
        lost = grant.delegate()  # its holder is paused before the claim
    shop.zk.delete(shop.namespace, recursive=True)
    return lost, shop.finish("order-1")


def adopt(shop, stamp):
    return _repair.repair(
        shop.zk, stamp.token, namespace=shop.namespace, namespace_id=stamp.lock.partition("/")[0], wait=0
    )


def assert_rejected(shop, *stamps):
    for stamp in stamps:
        with pytest.raises((StaleToken, WrongNamespace)):
            shop.store.claim("order-1", stamp)


def test_interim_marks_are_retired_only_after_floor_has_passed_adoption(shop, rebuilt):
    lost, interim = rebuilt
    with shop.lock("order-busy") as busy:
        assert adopt(shop, lost).remaining
        shop.retire()
        assert_rejected(shop, lost)
        shop.store.claim("order-busy", busy)
    assert not adopt(shop, lost).remaining
    with pytest.raises(WrongNamespace, match="receiver retire"):
        shop.finish("order-1")
    assert shop.retire(dry_run=True).retired == shop.retire().retired == 2
    assert_rejected(shop, lost, interim)
    shop.finish("order-1")


def test_interim_marks_are_kept_while_floor_equals_the_adopted_epoch(shop):
    """The floor is the first token of that epoch, so only the interim mark rejects the lost ensemble's stamp."""
    shop.finish("order-0")
    with shop.lock("order-1") as grant:
        lost = grant.delegate()
    shop.zk.delete(shop.namespace, recursive=True)
    shop.finish("order-1")
    with shop.lock("order-busy") as busy:
        assert busy.token.epoch == lost.token.epoch
        assert adopt(shop, lost).remaining
        assert shop.retire().floor == Token.of(lost.token.epoch, 0)
        assert_rejected(shop, lost)


def test_command_in_error_covers_grants_that_never_claimed(shop, zkfence_ensemble):
    shop.finish("order-0")
    with shop.lock("order-1") as grant:
        lost = grant.delegate()
    shop.zk.delete(shop.namespace, recursive=True)
    with pytest.raises(WrongNamespace) as caught:
        shop.finish("order-0")
    shop.finish("order-1")
    place = ["--zk", zkfence_ensemble.hosts, "--namespace", shop.namespace, "--yes"]
    assert CliRunner().invoke(app, [*shlex.split(caught.value.command)[1:], *place]).exit_code == 0
    assert shop.retire().floor.epoch > lost.token.epoch + 1000
    assert_rejected(shop, lost)


def test_interim_marks_are_kept_until_adoption(shop, rebuilt, caplog):
    lost, _ = rebuilt
    for prefix in ("order-", "order-", "", "order-1"):
        done = shop.retire(prefix)
        assert (done.retired, lost.lock.partition("/")[0] in done.warning) == (0, True)
    assert done.warning in caplog.text
    _repair.repair(shop.zk, Token.of(2**32 - 2, 0), namespace=shop.namespace, force=True)
    with pytest.raises(zkfence.RepairRefused, match="no mark was retired"):
        shop.retire(close=True)
    assert_rejected(shop, lost)


def test_independent_namespaces_can_share_store_and_prefix(shop, rebuilt):
    assert shop.retire(force=True).retired == 1
    shop.finish("order-3")
    assert shop.retire().retired == 1


def test_marks_of_twice_lost_ensemble_are_retired_by_adopting_both_ids(shop, rebuilt):
    lost, interim = rebuilt
    shop.zk.delete(shop.namespace, recursive=True)
    adopt(shop, interim)
    adopt(shop, lost)
    assert shop.retire().retired == 1
    assert_rejected(shop, lost, interim)
    shop.finish("order-1")


def test_closing_with_empty_prefix_covers_all_floors(shop):
    closed = shop.finish("order-1")
    shop.retire()
    _repair.repair(shop.zk, Token.of(2**32 - 2, 0), namespace=shop.namespace, force=True)
    shop.retire("", close=True)
    shop.namespace += "-2"
    shop.finish("order-1")
    assert shop.retire().retired == 1
    adopt(shop, closed)
    with pytest.raises(TokenRegressed, match="was closed"):
        shop.finish("order-1")


def test_mistaken_adoption_can_be_undone_after_retirement(shop):
    own = shop.finish("order-1")
    adopt(shop, replace(own, lock="mistake/order-1"))
    assert shop.retire().retired == 1
    _repair.repair(shop.zk, own.token, namespace=shop.namespace, namespace_id=own.lock.partition("/")[0], force=True)
    shop.retire()
    shop.finish("order-1")


@pytest.mark.parametrize("kind", ["memory", "sqlite", "redis", "postgres", *slow("mysql")])
def test_closed_namespace_is_replaced(shop, kind, request, tmp_path):
    name = f"closed_{kind}"
    with ExitStack() as stack:
        if kind == "sqlite":
            shop.store = stack.enter_context(SqliteReceiver(tmp_path / "shop.db"))
        elif kind == "redis":
            client = stack.enter_context(request.getfixturevalue("zkfence_redis").client())
            shop.store = RedisReceiver(client, prefix=name)
        elif kind == "postgres":
            dsn = request.getfixturevalue("zkfence_postgres").dsn
            shop.store = stack.enter_context(PostgresReceiver(dsn, schema=name))
            shop.store.migrate()
        elif kind == "mysql":
            server = request.getfixturevalue("zkfence_mariadb")
            with server.connect() as connection:
                connection.query(f"CREATE DATABASE {name}")
            shop.store = stack.enter_context(MySQLReceiver(server.url_at(server.port, name)))
            shop.store.migrate(routines=True)
        first = shop.finish("order-1")
        with pytest.raises(zkfence.RepairRefused, match="epochs left"):
            shop.retire(close=True, all_upgraded=True)
        _repair.repair(shop.zk, Token.of(2**32 - 2, 0), namespace=shop.namespace, force=True)
        with shop.lock("order-1") as grant:  # in the last epoch, which no ordinary floor passes
            shop.store.claim("order-1", last := grant.delegate())
        with pytest.raises(zkfence.RepairRefused, match="can still be acquired"):
            shop.retire(close=True, all_upgraded=True)
        assert shop.store._floors() == {}
        _locks.tidy(shop.zk, _locks.find_idle(shop.zk, 0, namespace=shop.namespace))
        assert shop.retire(close=True, dry_run=True).retired == 1
        assert shop.retire(close=True, all_upgraded=True).retired == 1
        assert_rejected(shop, first, last)

        shop.namespace += "-2"
        shop.finish("order-1")
        assert shop.retire(all_upgraded=True).retired == 1
        assert_rejected(shop, first, last, replace(last, mode=Mode.READ))


def test_bad_arguments_change_nothing(shop, tmp_path):
    with pytest.raises(zkfence.RepairRefused, match="no namespace"):
        shop.retire()
    with pytest.raises(zkfence.InvalidName, match="use 'order-'"):
        shop.retire("order-*")
    with pytest.raises(TypeError, match="blocking"):
        zkfence.retire_marks(shop.zk, aio.in_threads(shop.store), "order-")
    with FileReceiver(tmp_path) as files, pytest.raises(ReceiverError, match="FileReceiver cannot retire marks"):
        zkfence.retire_marks(shop.zk, files, "order-")
    assert not shop.zk.exists(shop.namespace)


def test_stale_token_error_from_gateway_includes_floor(shop):
    stale = shop.finish("order-1")
    floor = shop.retire().floor
    with (
        serving(gateway(shop.store, key=False)) as url,
        HttpReceiver(url) as remote,
        pytest.raises(StaleToken) as caught,
    ):
        remote.claim("order-1", stale)
    assert (caught.value.mark, caught.value.floor) == (None, floor)


def test_recorded_history_with_retired_marks_is_valid(shop, tmp_path):
    with Recorder(tmp_path) as recorder:
        store = recorder.receiver(shop.store)
        stale = shop.finish("order-1", store)
        shop.retire()
        assert store.mark("order-1") is None
        with pytest.raises(StaleToken):
            store.claim("order-1", stale)
        shop.finish("order-1", store)
        with pytest.raises(StaleToken):
            store.claim("order-1", replace(stale, mode=Mode.READ))
    assert check(read_history(tmp_path)).violations == []


@pytest.mark.parametrize("kind", ["threads", "redis", "postgres"])
def test_retired_mark_read_with_asyncio_is_not_reported_as_lost(shop, kind, request, tmp_path):
    name = f"async_{tmp_path.name[-8:]}"

    async def read_mark(recorder, stack):
        if kind == "redis":
            client = await stack.enter_async_context(redis.asyncio.Redis(host=server.host, port=server.port))
            store = aio.RedisReceiver(client, prefix=name)
        elif kind == "postgres":
            store = aio.PostgresReceiver(server.dsn, schema=name)
        else:
            store = aio.in_threads(shop.store)
        async with stack, store:
            return await recorder.receiver(store).mark("order-1")

    with ExitStack() as stack, Recorder(tmp_path) as recorder:
        if kind == "redis":
            server = request.getfixturevalue("zkfence_redis")
            shop.store = RedisReceiver(stack.enter_context(server.client()), prefix=name)
        elif kind == "postgres":
            server = request.getfixturevalue("zkfence_postgres")
            shop.store = stack.enter_context(PostgresReceiver(server.dsn, schema=name))
            shop.store.migrate()
        shop.finish("order-1", recorder.receiver(shop.store))
        assert shop.retire(all_upgraded=True).retired == 1
        assert asyncio.run(read_mark(recorder, AsyncExitStack())) is None
    assert check(read_history(tmp_path)).violations == []


def test_retire_command_retires_marks(shop, zkfence_ensemble, tmp_path):
    where = ("--zk", zkfence_ensemble.hosts, "--namespace", shop.namespace)
    path = str(tmp_path / "shop.db")
    with SqliteReceiver(path) as store:
        shop.finish("order-1", store)
        shop.lock("order-2").acquire().release()
        assert json.loads(run("retire", path, "order-", "--dry-run", "--json", *where).stdout)["retired"] == 1
        assert store.mark("order-1") is not None
        ended = run("retire", path, "order-", *where)
        assert ended.status == 0, ended.stderr
        assert "1 retired" in ended.stdout
        assert "'order-2' holds the floor back and is idle" in ended.stdout
        assert store.mark("order-1") is None
    assert "floor     token 2.0" in run("show", path, "order-1").stdout
    assert run("retire", path, "order-*", *where).status == 2
