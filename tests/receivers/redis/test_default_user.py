"""RedisReceiver and `zkfence receiver check` refuse a server that drops changes when it restarts, and no other."""

import asyncio
import json
import os

import pytest
import redis.asyncio

from tests.cli.tools.receiver_command import run
from tests.tools.tiers import slow
from zkfence_receivers import RedisReceiver, UnsafeStore, aio
from zkfence_receivers._redis._replay import is_affected
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis, LocalRedisCluster

from .tools.documented import WORKER, make_worker
from .tools.named_users import NamedUsersRedis, skip_if_fixed
from .tools.wire import valkey

FULL = "off ~* &* +@all"


@pytest.fixture(params=["redis", *slow("valkey")])
def executable(request):
    return valkey() if request.param == "valkey" else os.environ.get("ZKFENCE_REDIS_SERVER")


def run_jobs(store, client):
    """Count to three, on a new connection each time."""
    for token in (1, 2, 3):
        with store.claim("stock", Grant(token)).pipeline() as pipe:
            pipe.incr("sold").expire("sold", 3600)
        client.connection_pool.disconnect()


def check(url):
    result = run("check", url, "--json")
    return result.status, json.loads(result.stdout)


@pytest.mark.parametrize(
    "rules",
    [
        "off",
        FULL,
        *slow(
            "on nopass +ping",
            "off ~zkfence:* +@all",
            "off ~* +@connection +@string +@transaction +expire",  # EXPIRE is logged as PEXPIREAT
            "off ~* +@all -@admin -flushall -keys",
        ),
    ],
)
def test_refused_if_and_only_if_a_restart_loses_changes(executable, rules):
    with NamedUsersRedis(rules, executable=executable) as server, server.client(db=3) as client:
        run_jobs(RedisReceiver(client, durability="asserted"), client)
        status, report = check(f"{server.url}/3")
        server.restart()
        is_lost = client.get("sold") != b"3" or client.ttl("sold") < 0
        has_dropped = client.info()["unexpected_error_replies"] > 0

    assert status == (is_lost or has_dropped)
    for message in report["problems"]:
        assert "loses acknowledged changes" in message
        assert "`zkfence docs redis-default-user`" in message
        assert "+@all" not in message


def reports(server, user="admin"):
    """Return why a new receiver refuses the server, which `zkfence receiver check` must report too."""
    with server.client(username=user) as client, pytest.raises(UnsafeStore) as caught:
        RedisReceiver(client).claim("stock", Grant(9))
    status, report = check(server.url_of(user))
    [problem] = report["problems"]
    message = problem.partition(": ")[2]
    assert message.startswith("a restart of this Redis server loses acknowledged changes, or has already lost some. ")
    assert (status, message in str(caught.value)) == (1, True)
    return message


def test_restricted_server_is_not_told_to_change_a_setting_first():
    """That procedure's rewrite would erase the only record of the dropped commands."""
    with NamedUsersRedis("off", config={"aof-load-truncated": "yes"}) as server, server.client() as client:
        skip_if_fixed(client)
        assert "aof-load-truncated" not in reports(server)


def test_error_says_whether_a_restricted_server_has_already_dropped_commands():
    with NamedUsersRedis("off") as server, server.client() as client:
        skip_if_fixed(client)
        run_jobs(RedisReceiver(client, durability="asserted"), client)
        assert "will drop commands" in reports(server)
        server.restart()
        assert "has already dropped commands" in reports(server)


def test_error_blames_a_crash_if_the_default_user_is_unrestricted():
    with NamedUsersRedis(FULL) as server, server.client() as client:
        skip_if_fixed(client)
        if "valkey_version" in client.info():
            pytest.skip("Valkey counts no error after a crash")
        server.stop()
        # A server that has run on a torn file leaves an unfinished transaction before the next one.
        with max(server.folder.rglob("*.incr.aof")).open("ab") as file:
            file.write(b"*1\r\n$5\r\nMULTI\r\n" * 2 + b"*1\r\n$4\r\nEXEC\r\n")
        server.restart()
        message = reports(server)
        for words in ("likely cause is an earlier crash", "default user", "`zkfence docs redis-aof-load-truncated`"):
            assert words in message

        make_worker(client)
        client.execute_command("ACL", "SETUSER", "worker", "-acl|dryrun")
        assert "an earlier crash or a restricted default user" in reports(server, "worker")


def test_default_user_without_access_to_the_database_is_reported():
    with NamedUsersRedis(f"{FULL} db=0", executable=valkey()) as server, server.client(db=3) as client:
        assert check(server.url)[0] == 0
        assert check(f"{server.url}/3")[0] == 1
        with pytest.raises(UnsafeStore, match="default user"):
            RedisReceiver(client).check()


@pytest.mark.parametrize("rules", ["off ~* +@all -select", *slow("off ~* +@all -set")])
def test_documented_async_worker_is_refused_until_the_repair(rules):
    async def work():
        async with redis.asyncio.from_url(server.url_of("worker"), protocol=3, decode_responses=True) as client:
            store = aio.RedisReceiver(client)
            with pytest.raises(UnsafeStore, match="default user"):
                await store.claim("stock", Grant(1))
            assert store.durability == "unverified"
            admin.execute_command("ACL", "SETUSER", "default", *FULL.split())
            assert await store.check() == "verified"

    with NamedUsersRedis(rules) as server, server.client() as admin:
        skip_if_fixed(admin)
        make_worker(admin)
        asyncio.run(work())


def test_worker_that_may_not_query_the_default_user_is_refused(executable):
    with NamedUsersRedis(FULL, executable=executable) as server, server.client() as admin:
        skip_if_fixed(admin)
        make_worker(admin)
        admin.execute_command("ACL", "SETUSER", "worker", "-acl|dryrun")
        with server.client(**WORKER) as client:
            store = RedisReceiver(client)
            with pytest.raises(UnsafeStore, match=r"default user's permissions.*\+acl\|dryrun"):
                store.claim("report", Grant(1))
            admin.execute_command("ACL", "SETUSER", "worker", "+acl|dryrun")
            store.claim("report", Grant(1)).write(b"data")


def test_renamed_command_is_not_taken_for_a_restriction(executable):
    config = {"rename-command": 'RESTORE ""', "requirepass": "secret"}
    with LocalRedis(executable=executable, config=config) as server, server.client() as client:
        store = RedisReceiver(client)
        run_jobs(store, client)
        assert store.durability == "verified"


@pytest.mark.slow
def test_any_master_fails_the_check_of_a_cluster(executable):
    with LocalRedisCluster(executable=executable) as cluster, cluster.client() as client:
        store = RedisReceiver(client)
        for node in cluster.nodes:
            with node.client() as admin:
                skip_if_fixed(admin)
                admin.execute_command("ACL", "SETUSER", "default", "-restore")
                with pytest.raises(UnsafeStore, match="default user"):
                    store.check()
                assert check(cluster.nodes[0].url)[0] == 1
                admin.execute_command("ACL", "SETUSER", "default", "+restore")
            assert store.check() == "verified"


@pytest.mark.parametrize(
    ("field", "affected", "others"),
    [
        ("redis_version", "7.0.0 7.4.7 8.0.2 8.4.4", "8.6.0 8.10.0 10.0.0"),
        ("valkey_version", "7.2.14 8.0.9 8.1.9 9.0.5 9.1.0 9.2.0-rc1", "7.2.15 8.0.11 8.1.10 9.0.6 9.0.12"),
    ],
)
def test_versions_without_a_confirmed_fix_are_affected(field, affected, others):
    versions = f"{affected} {others}".split()
    assert [each for each in versions if is_affected({"redis_version": "7.2.4", field: each})] == affected.split()
