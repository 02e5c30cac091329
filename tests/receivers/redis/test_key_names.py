"""A resource has a single mark, even if clients in other languages encode its key names differently."""

import json
from pathlib import Path

import pytest

from zkfence_receivers import MarkCorrupt, RedisReceiver, StaleToken, Stamp, StoreFailed, Token
from zkfence_receivers.words import encode_component

from .tools.documented import WORKER, make_worker

[RELEASED] = json.loads((Path(__file__).parents[2] / "compat/0.1.0/redis.stored").read_text())["functions"]


@pytest.fixture
def client(server):
    with server.client() as client:
        client.flushall()
        client.function_load(RELEASED, replace=True)
        make_worker(client)
        yield client


def upgrade(client):
    RedisReceiver(client)._check_settings()


def stamp(token):
    return Stamp(Token(token), "ns/r", "a")


def fcall(client, action, name, token, *payload, lock="ns/r"):
    keys = (f"zkfence:{{{name}}}:{part}" for part in ("mark", "data"))
    response = client.fcall(f"zkfence_1_{action}", 2, *keys, "write", f"{token} 4 1 {lock} a", "", *payload)
    return (response if isinstance(response, bytes) else response[0]).decode()


@pytest.mark.parametrize("scripts", [False, True])
@pytest.mark.parametrize("name", ["user:42", "a b/c", "Zähler", ".hidden", "100%", "a}{b", "it's", "a\0b"])
def test_mark_under_unencoded_key_is_enforced_and_migrated(server, client, name, scripts):
    assert fcall(client, "claim", name, 7) == "admitted"
    upgrade(client)
    if scripts:
        client.execute_command("ACL", "SETUSER", "worker", "-fcall")
    with server.client(**WORKER) as worker:
        store = RedisReceiver(worker)
        with pytest.raises(StaleToken):
            store.claim(name, stamp(6))
        assert fcall(client, "claim", name, 8) == "admitted"
        store.claim(name, stamp(9))
    assert fcall(client, "write", name, 8, "late") == "invalid-request"
    assert fcall(client, "write", encode_component(name), 8, "late") == "stale-token"
    assert client.keys() == [f"zkfence:{{{encode_component(name)}}}:mark".encode()]


def test_data_under_unencoded_name_must_be_renamed(client):
    upgrade(client)
    store = RedisReceiver(client)
    assert fcall(client, "write", "user:42", 7, "one") == "admitted"
    with pytest.raises(StoreFailed, match=r"rename that key to zkfence:\{user%3A42\}:data"):
        store.claim("user:42", stamp(8))
    assert fcall(client, "write", "user:42", 7, "two") == "admitted"
    client.renamenx("zkfence:{user:42}:data", "zkfence:{user%3A42}:data")
    assert store.claim("user:42", stamp(8)).read() == b"two"


@pytest.mark.parametrize(("older", "newer"), [("user:42", "user%3A42"), ("user%3A42", "user:42")])
def test_encoded_and_unencoded_marks_are_both_enforced(client, older, newer):
    assert fcall(client, "delete", older, 7) == fcall(client, "claim", newer, 8) == "admitted"
    upgrade(client)
    assert fcall(client, "write", "user%3A42", 7, "late") == "stale-token"
    assert fcall(client, "read", "user%3A42", 6) == "stale-token"
    assert fcall(client, "write", "user%3A42", 8, "current") == "admitted"
    assert len(client.keys("*:mark")) == 1


def test_marks_from_different_locks_are_not_merged(client):
    fcall(client, "claim", "user:42", 7, lock="ns/x")
    fcall(client, "claim", "user%3A42", 7)
    with pytest.raises(MarkCorrupt, match="different lock"):
        RedisReceiver(client).claim("user:42", stamp(8))


@pytest.mark.parametrize("name", ["user%3a42", "%75ser", "it's%20"])
def test_non_canonical_key_encoding_is_rejected(client, name):
    upgrade(client)
    assert fcall(client, "claim", name, 7) == "invalid-request"
    assert client.keys() == []


def test_resource_name_does_not_collide_with_its_encoded_form(client):
    store = RedisReceiver(client)
    for name, token in (("a/b", 9), ("a%2Fb", 8), ("a%252Fb", 7), ("".join(map(chr, range(160))), 6)):
        store.claim(name, stamp(token))
    assert len(client.keys()) == 4


def test_worker_that_cannot_upgrade_the_library_enforces_unencoded_marks(server, client):
    assert fcall(client, "claim", "user:42", 7) == "admitted"
    with server.client(**WORKER) as worker, pytest.raises(StaleToken):
        RedisReceiver(worker).claim("user:42", stamp(6))
