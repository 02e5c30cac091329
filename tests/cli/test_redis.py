"""Tests for `zkfence receiver redis`: function deployment, safety checks, clusters and URLs."""

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest
import redis

from tests.receivers.redis.tools.documented import WORKER, make_worker
from zkfence_receivers import RedisReceiver, StaleToken, Stamp, Token
from zkfence_receivers._redis import _admin
from zkfence_receivers._redis._library import LIBRARY, REVISION
from zkfence_receivers._urls._parse import masked
from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.testing._wait import wait_until

from .tools.receiver_command import run

SECRET = "s3cret-pass"
LOCK = "0f3c9a1e0f3c9a1e0f3c9a1e0f3c9a1e/reports/7"


@pytest.fixture(scope="module")
def server() -> Iterator[LocalRedis]:
    with LocalRedis(config={"requirepass": SECRET}) as server:
        yield server


@pytest.fixture
def client(server: LocalRedis) -> Iterator[redis.Redis]:
    with server.client() as client:
        client.flushall()
        yield client


@pytest.fixture
def url(server: LocalRedis) -> str:
    return f"redis://:{SECRET}@{server.host}:{server.port}/0"


def test_deploy_is_idempotent_and_links_protocol_docs(client: redis.Redis, url: str) -> None:
    client.function_flush()
    first = run("redis", "deploy", url)
    assert (first.status, first.stderr) == (0, "")
    assert f"revision {REVISION}: loaded\n" in first.stdout
    assert "zkfence docs redis-protocol" in first.stdout
    assert SECRET not in first.stdout
    second = json.loads(run("redis", "deploy", url, "--json").stdout)
    assert list(second["servers"].values()) == ["there already"]
    [library] = client.function_list()
    assert library[1] == b"zkfence_1"


def test_printed_library_works_without_python_client(client: redis.Redis) -> None:
    client.function_flush()
    printed = run("redis", "deploy", "--print")
    client.execute_command("FUNCTION", "LOAD", printed.stdout)
    keys = ["p:{r}:mark", "p:{r}:data"]
    assert client.fcall("zkfence_1_claim", 2, *keys, "write", f"7 {len(LOCK)} 6 {LOCK} guid-a", "") == b"admitted"
    with pytest.raises(StaleToken):
        RedisReceiver(client, prefix="p").claim("r", Stamp(Token(6), LOCK, "guid-a", op=1))
    assert run("redis", "deploy").status == 2


def test_deploy_does_not_replace_newer_library_version(client: redis.Redis, url: str) -> None:
    newer = run("redis", "deploy", "--print").stdout.replace("-- revision ", "-- revision 9", 1)
    client.execute_command("FUNCTION", "LOAD", "REPLACE", newer)
    assert "newer than this one" in run("redis", "deploy", url).stdout
    client.function_flush()


def unrelated_library(name):
    return f"#!lua name={name}\r\nredis.register_function('zkfence_1_claim', function() return 1 end)".encode()


@pytest.fixture
def without_library(client):
    client.function_flush()
    yield
    client.function_flush()


@pytest.mark.usefixtures("without_library")
@pytest.mark.parametrize(
    ("other", "status", "message"),
    [
        (LIBRARY, 0, "there already"),
        (LIBRARY.replace(b"-- revision %d" % REVISION, b"-- revision 1"), 0, "replaced an older one"),
        (LIBRARY.replace(b"-- revision ", b"-- revision 9"), 0, "newer than this one"),
        (unrelated_library("zkfence_1"), 1, "not zkfence's"),
        (unrelated_library("other"), 1, "already exists"),
    ],
    ids=["same", "older", "newer", "same library name", "same function name"],
)
def test_deploy_checks_the_library_that_another_client_loads_first(client, url, monkeypatch, other, status, message):
    load_library = _admin.load_library

    def load_second(*, replace):
        if not client.function_list():
            client.function_load(other)
        return load_library(replace=replace)

    monkeypatch.setattr(_admin, "load_library", load_second)
    result = run("redis", "deploy", url)
    assert result.status == status
    assert message in result.stdout + result.stderr


@pytest.mark.usefixtures("without_library")
def test_printed_library_works_with_crlf_line_endings(client, url):
    client.function_load(run("redis", "deploy", "--print").stdout.replace("\n", "\r\n"))
    store = RedisReceiver(client)
    handle = store.claim("r", Stamp(Token(7), LOCK, "a"))
    handle.write(b"one\ntwo")
    assert store.claim("r", Stamp(Token(8), LOCK, "b")).read() == b"one\ntwo"
    with pytest.raises(StaleToken):
        handle.write(b"stale")
    assert "there already" in run("redis", "deploy", url).stdout


@pytest.mark.usefixtures("without_library")
def test_deploy_as_a_worker_advises_an_administrator(server, client):
    make_worker(client)
    result = run("redis", "deploy", server.url.replace("//", "//{username}:{password}@".format(**WORKER)))
    assert result.status == 1
    assert "deploy as an administrator" in " ".join(result.stderr.split())
    assert "prefix" not in result.stderr


def test_check_detects_unsafe_server_settings(client: redis.Redis, url: str) -> None:
    safe = run("check", url, "--json")
    result = json.loads(safe.stdout)
    assert (safe.status, result["safe"], result["verified"], result["problems"]) == (0, True, True, [])
    assert any("FLUSHALL" in hint for hint in result["hints"])
    client.config_set("appendfsync", "everysec")
    client.config_set("maxmemory-policy", "allkeys-lru")
    try:
        unsafe = run("check", url)
    finally:
        client.config_set("appendfsync", "always")
        client.config_set("maxmemory-policy", "noeviction")
    assert unsafe.status == 1
    assert unsafe.stdout.count("UNSAFE: ") == 2
    assert "appendfsync is 'everysec'" in unsafe.stdout
    client.execute_command("ACL", "SETUSER", "blind", "on", ">x", "~*", "+@all", "-config", "-info")
    blind = run("check", url.replace(f":{SECRET}", "blind:x"))
    assert blind.status == 1
    assert "Grant +info +config|get" in blind.stdout


def test_retire_rejects_server_with_eviction_policy(client: redis.Redis, url: str, closed_address: str) -> None:
    client.config_set("maxmemory-policy", "allkeys-lru")
    try:
        refused = run("retire", url, "order-", "--all-upgraded", "--zk", closed_address)
    finally:
        client.config_set("maxmemory-policy", "noeviction")
    assert refused.status == 1
    assert "maxmemory-policy is 'allkeys-lru'" in refused.stderr


@pytest.mark.slow
def test_commands_work_on_cluster() -> None:
    with LocalRedis(config={"cluster-enabled": "yes"}) as server, server.client() as node:
        node.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: node.cluster("info")["cluster_state"] == "ok", timeout=60.0)
        checked = run("check", server.url)
        assert (checked.status, "cluster, master" in checked.stdout) == (0, True)
        node.set("zkfence:{r}:data", "old")
        assert run("redis", "deploy", server.url).status == 0
        assert run("adopt", server.url, "r", "--lock", LOCK, "--yes").status == 0
        shown = json.loads(run("show", server.url, "r", "--json").stdout)
        assert (shown["mark"]["token"], shown["data"]["bytes"]) == ("1", 3)


@pytest.mark.parametrize("end", ["/reports", "/0/1", "/-1", "?databse=1"])
def test_invalid_url_is_rejected(url: str, end: str) -> None:
    result = run("show", url.removesuffix("/0") + end, "r")
    assert result.status == 1
    assert result.stderr.startswith(("invalid Redis URL", "unknown option"))


def test_password_is_never_printed(server: LocalRedis, client: redis.Redis, url: str, closed_address: str) -> None:
    wrong = url.replace(SECRET, "wr0ng-pass")
    unreachable = f"redis://user:{SECRET}@{closed_address}/0?password={SECRET}"
    for bad in (
        wrong,
        unreachable,
        f"http://user:{SECRET}@example/",
        f"redis://user:{SECRET}@host:no-port/",
        "redis://[",
    ):
        result = run("show", bad, "r")
        assert result.status == 1
        assert not any(secret in result.stdout + result.stderr for secret in (SECRET, "wr0ng-pass"))
    result = run("show", f"{server.url}?pasword={SECRET}", "r")
    assert result.status == 1
    assert "Traceback" not in result.stderr
    assert SECRET not in result.stderr
    by_environment = run("show", server.url, "r", ZKFENCE_REDIS_PASSWORD=SECRET)
    assert by_environment.status == 3
    assert masked("rediss://me:x@h:1/0?password=x&a=b") == "rediss://me:***@h:1/0?…"
    assert masked("redis://secret@h/0") == "redis://***@h/0"  # redis-cli treats a lone user name as the password
    assert masked("unix:///tmp/socket") == "unix:///tmp/socket"
    for odd in ("redis://u:pa?ss@h", "redis://u:pa/ss@h", "redis://h/0?password=a@b", "pass"):
        assert masked(odd) in ("redis://…", "…")


WITH_OLDER_REDIS_PY = """
import sys, pytest, redis
redis.__version__, redis.VERSION = "8.1.0", (8, 1, 0)
from typer.testing import CliRunner
from zkfence.cli._app import app
from zkfence_receivers import aio, open_receiver

url, other_store = sys.argv[1:]
advice = "cannot use redis-py 8.1.0: pip install 'redis>=8.2'"
for opener in (open_receiver, aio.open_receiver):
    with pytest.raises(ImportError, match=advice):
        opener(url)
for command in ("get r --store", "receiver check", "receiver redis deploy"):
    result = CliRunner().invoke(app, [*command.split(), url])
    assert isinstance(result.exception, SystemExit) and advice in result.output, (command, result, result.output)
with open_receiver(other_store) as store:
    assert store.mark("r") is None
"""


@pytest.mark.slow
def test_older_redis_py_is_refused_only_for_redis_stores(url, tmp_path):
    command = [sys.executable, "-c", WITH_OLDER_REDIS_PY, f"{url}?client_name=worker", tmp_path]
    subprocess.run(command, check=True)
