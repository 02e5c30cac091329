"""Pipelines that change part of a large key stay atomic without copying the key."""

import random
from collections.abc import Iterator
from typing import Any

import pytest
import redis

from tests.tools.waiting import eventually
from zkfence_receivers import RedisHandle, RedisReceiver, StoreFailed
from zkfence_receivers._redis._library import LIBRARY
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis

from .tools.backends import Backend
from .tools.documented import WORKER, make_worker

FAILS = "INCR text"
FUTURE = 4 * 10**12  # Unix time in milliseconds
# Commands on the keys that FILL creates. Each one changes a few members at most.
CHANGES = {
    "hash": "HSET h 1 2 new 1; HMSET h 2 x; HSETNX h new 1; HDEL h 1 2 3 4; HINCRBY h 1 5; HINCRBYFLOAT h new 0.5; "
    f"HGET h 1; PERSIST h; PEXPIREAT h {FUTURE + 1}; EXPIRE h 1 GT",
    "set": "SADD s 1 new; SREM s 1 2 3 4 absent; SMOVE s s2 1; SMOVE s s 2; SMOVE s2 new 3; SPOP s 0",
    "sorted set": "ZADD z GT CH 9 1 9 new; ZINCRBY z 0.1 2; ZINCRBY z inf new; ZREM z 1 2; ZPOPMIN z; ZPOPMAX z 4; "
    "ZPOPMIN z 0; ZMPOP 2 absent z max COUNT 2; ZREMRANGEBYRANK z 0 1; ZREMRANGEBYSCORE z -inf (1; ZREVRANK z 1; "
    "ZREMRANGEBYLEX lex [1 [1; GEOADD z 13.3 38.1 1; ZRANGESTORE new z 0 1",
    "list": "LPUSH l 1 2; RPUSH l 1; LPUSHX l 3; RPUSHX l 2 2; LPOP l; LPOP l 3; RPOP l; RPOP l 9; LPOP l 0; "
    "LSET l -2 x; LTRIM l 1 -2; LTRIM l 3 -4; LTRIM l -9999 9999; LREM l 0 1; LREM l -1 2; LREM l 2 2; "
    "LINSERT l BEFORE 1 2; LINSERT l after 2 1; LINSERT l AFTER absent 1; LMOVE l l2 LEFT RIGHT; RPOPLPUSH l l; "
    "LMOVE l l left left; LMOVE l l LEFT RIGHT; RPOPLPUSH l2 l; RPOPLPUSH absent l; LMPOP 3 l l l2 RIGHT COUNT 2",
    "string": "APPEND b tail; SETRANGE b 2 abc; SETRANGE b 9000 x; SETBIT b 9 1; SETBIT b 99999 0; "
    "BITFIELD b SET u8 #2 7 OVERFLOW SAT INCRBY i50 7 -1",
    "stream": "XADD x 9000-1 f v; XADD x MAXLEN 2 9001 f v; XADD x2 MINID ~ 2 LIMIT 9 NOMKSTREAM 9000-* f v; "
    f"XADD x 9000-* f v; XDEL x 1-1 2; XACK x g 1-1; XTRIM x MINID = 3; XLEN x; XRANGE x 1 2; PEXPIREAT x2 {FUTURE}",
}
UNPREDICTABLE = "SPOP s; SPOP s 3; XADD x * f v; XADD x MAXLEN ~ 5 * f v; EXPIRE z 100; LTRIM l 0 1; LTRIM l 2 0"
# Commands that fail, or that need a copy.
OTHERS = {
    "hash": "HINCRBY h 1 x; HSET h 1; DEL h; EXPIRE h 0; PEXPIREAT h 5; SADD h 1; RENAME h new",
    "set": "SMOVE s h 1; SPOP s -1; SUNIONSTORE s s s2",
    "sorted set": "ZINCRBY z -inf new; ZADD z x 1; ZPOPMAX z -1; ZREMRANGEBYSCORE z a b",
    "list": "LSET l 99 x; LMOVE l h LEFT LEFT; LPOP l -1; LTRIM l a 1; LTRIM l 1 2; LTRIM l -2 -9; RENAME l2 l",
    "string": "SETBIT b -1 1; SETBIT b 1 2; SETRANGE b -1 x; SET b 1",
    "stream": "XADD x 1-1 f v; XADD x 9002 f; XADD x MAXLEN -1 * f v; XADD x MAXLEN 1 LIMIT 1 * f v; XDEL x y; "
    "XACK x g; XTRIM x MAXLEN 1 2; XGROUP DESTROY x g; RENAME x x2; XADD full * f v; XADD h * f v; XRANGE x a b",
}
FILL = """
redis.call('DEL', 'h', 's', 's2', 'z', 'lex', 'l', 'l2', 'b', 'x', 'x2', 'full', 'new', 'n')
for i = 1, ARGV[1] do
  for _, command in ipairs({
    {'HSET', 'h', i, i}, {'SADD', 's', i}, {'SADD', 's2', i + 1}, {'ZADD', 'z', i / 3, i}, {'ZADD', 'lex', 0, i},
    {'RPUSH', 'l', i, i + 1}, {'RPUSH', 'l2', i}, {'APPEND', 'b', i}, {'XADD', 'x', i .. '-1', 'f', i},
    {'XADD', 'x2', i .. '-1', 'f', i},
  }) do redis.call(unpack(command)) end
end
redis.call('XGROUP', 'CREATE', 'x', 'g', 0)
redis.call('XCLAIM', 'x', 'g', 'consumer', 0, '1-1', 'FORCE')
redis.call('XADD', 'full', '18446744073709551615-18446744073709551615', 'f', string.rep('v', 2000))
redis.call('SET', 'text', 'text')
for _, key in ipairs({'h', 's', 'z', 'l', 'b', 'x'}) do redis.call('PEXPIREAT', key, ARGV[2]) end
"""
# The logical content of every key but the mark. DUMP would also compare the internal encoding.
CONTENT = """
local found = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
  local kind, value = redis.call('TYPE', key).ok, {}
  if kind == 'hash' then
    local flat = redis.call('HGETALL', key)
    for i = 1, #flat, 2 do table.insert(value, flat[i] .. '=' .. flat[i + 1]) end
  elseif kind == 'set' then value = redis.call('SMEMBERS', key)
  elseif kind == 'zset' then value = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
  elseif kind == 'list' then value = redis.call('LRANGE', key, 0, -1)
  elseif kind == 'stream' then value = {redis.call('XINFO', 'STREAM', key), redis.call('XINFO', 'GROUPS', key)}
  elseif not key:find(':mark') then value = redis.call('GET', key) end
  if kind == 'hash' or kind == 'set' then table.sort(value) end
  table.insert(found, key .. ' ' .. redis.call('PEXPIRETIME', key) .. ' ' .. redis.sha1hex(cmsgpack.pack(value)))
end
table.sort(found)
return found
"""
# Emulation of the arity check that acl_check_cmd performs in Redis 8.6.2 and later.
STRICT_CHECK = b"""
local function strict_check(...)
  local count, info = select('#', ...), redis.call('COMMAND', 'INFO', (...))[1]
  if info and (count < -info[2] or info[2] > 0 and count ~= info[2]) then
    error('ERR Wrong number of args for redis.acl_check_cmd()', 0)
  end
  return redis.acl_check_cmd(...)
end
"""


@pytest.fixture
def client(backend: Backend) -> Iterator[redis.Redis]:
    with backend.client(protocol=2) as client:
        client.flushdb()
        yield client


@pytest.fixture
def handle(client: redis.Redis) -> RedisHandle:
    return RedisReceiver(client).claim("r", stamp(7))


def run(handle: RedisHandle, *commands: str, **options: int) -> list[Any]:
    with handle.pipeline(**options) as pipe:
        for command in commands:
            pipe.execute_command(*command.split())
    return pipe.results


def test_counts_and_indexes_near_the_largest_integer_are_rolled_back(client, handle):
    """Lua's doubles round the integers from 2**63 - 512 upwards to 2**63, which is out of range."""
    client.eval(FILL, 0, 200, FUTURE)
    before = client.eval(CONTENT, 0)
    commands = (
        "LPOP l {0}; RPOP l {0}; LMPOP 1 l LEFT COUNT {0}; ZPOPMIN z {0}; ZPOPMAX z {0}; ZMPOP 1 z MIN COUNT {0}; "
        "LTRIM l {0} -1; LTRIM l 1 {0}; LTRIM l 0 -{0}; LREM l {0} 7; LREM l -{0} 7"
    )
    for number in (2**63 - 513, 2**63 - 512, 2**63 - 1):
        for command in commands.format(number).split("; "):
            with pytest.raises(StoreFailed, match="nothing was changed: command 2 of 2, INCR, ERR"):
                run(handle, command, FAILS, undo_limit=0)
            assert client.eval(CONTENT, 0) == before, command


@pytest.mark.slow
def test_changes_are_rolled_back_without_copying_large_keys(client: redis.Redis, handle: RedisHandle) -> None:
    client.eval(FILL, 0, 600, FUTURE)
    before = client.eval(CONTENT, 0)
    for command in "; ".join([*CHANGES.values(), UNPREDICTABLE]).split("; "):
        with pytest.raises(StoreFailed, match="command 2 of 2, INCR, ERR"):
            run(handle, command, FAILS, undo_limit=0)
        assert client.eval(CONTENT, 0) == before, command


def test_pipelines_work_with_strict_acl_arity_check(server: LocalRedis) -> None:
    head, start, body = LIBRARY.replace(b"redis.acl_check_cmd", b"strict_check").partition(b"local ")
    with server.client() as client:
        client.function_load(head + STRICT_CHECK + start + body, replace=True)
        handle = RedisReceiver(client).claim("r", stamp(7))
        client.eval(FILL, 0, 4, FUTURE)
        assert run(handle, "INCR n", "INCRBY n 5", "DECR n", "DECRBY n 2", "HINCRBY h n 1") == [1, 6, 5, 3, 1]
        for command in "; ".join(CHANGES.values()).split("; "):
            with pytest.raises(StoreFailed, match="command 2 of 2, INCR, ERR value is not an integer"):
                run(handle, command, FAILS, undo_limit=0)
        with pytest.raises(StoreFailed, match="wrong number of arguments"):
            run(handle, "GET a b")


def test_rollback_does_not_restore_expired_key() -> None:
    commands = [("l", "LMOVE l2 l LEFT RIGHT"), ("l", "RPOPLPUSH l2 l"), ("s", "SMOVE s2 s 2"), ("b", "SET b new")]
    with LocalRedis(config={"enable-debug-command": "yes"}) as server, server.client() as client:
        client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
        handle = RedisReceiver(client).claim("r", stamp(7))
        for expired, command in commands:
            client.eval(FILL, 0, 4, FUTURE)
            client.pexpire(expired, 1)
            client.set("clock", "", px=1)  # poll a separate key, because reading the expired key would reclaim it
            eventually(lambda: not client.exists("clock"), "the key expires")
            with pytest.raises(StoreFailed, match="command 2 of 2, INCR, ERR"):
                run(handle, command, FAILS, undo_limit=0)
            assert (client.exists(expired), client.llen("l2"), client.scard("s2")) == (0, 4, 4), command


def test_large_keys_are_not_copied_even_within_undo_limit(client: redis.Redis, handle: RedisHandle) -> None:
    client.eval(FILL, 0, 2000, FUTURE)
    client.config_resetstat()
    commands = [each.split("; ")[0] for each in CHANGES.values()]
    results = run(handle, *commands, "XACK x g 1-1", "XADD x2 * f v", "XADD x2 * f v", "XLEN x2", "INCR n")
    assert results[-2:] == [2002, 1]
    assert "cmdstat_dump" not in client.info("commandstats")


@pytest.mark.parametrize(("fields", "writes"), [(10, 1), (2000, 400)])
def test_key_with_one_huge_member_is_not_copied(client, handle, fields, writes):
    """Redis estimates a size from a few members, and where it finds them depends on their names."""
    huge = random.Random(0).randbytes(2**19)
    client.config_resetstat()
    for name in "abcdef":
        client.delete("h")
        client.hset("h", mapping={**dict.fromkeys(range(fields), 0), name: huge})
        with pytest.raises(StoreFailed, match="HINCRBY, ERR"):
            run(handle, *(f"HINCRBY h {field} 1" for field in range(writes)), "HINCRBY h 0 x", "HGET h 0")
        assert client.hget("h", "0") == b"0"
    assert "cmdstat_dump" not in client.info("commandstats")


@pytest.mark.parametrize(("denied", "copies"), [("-flushall", 1), ("-restore", 1), ("-dump", 0)])
def test_key_that_many_commands_change_is_copied_once_if_that_is_permitted(backend, client, denied, copies):
    client.eval(FILL, 0, 600, FUTURE)
    client.execute_command("ACL", "SETUSER", "limited", "reset", "on", "nopass", "~*", "+@all", denied)
    commands = [f"HINCRBY h {field} 1" for field in range(500, 700)]
    with backend.server.client(username="limited", password="-") as limited:
        handle = RedisReceiver(limited).claim("r", stamp(7))
        before = client.eval(CONTENT, 0)
        client.config_resetstat()
        with pytest.raises(StoreFailed, match="INCR, ERR"):
            run(handle, *commands, FAILS)
        assert client.info("commandstats").get("cmdstat_dump", {"calls": 0})["calls"] == copies
        assert client.eval(CONTENT, 0) == before
        assert run(handle, *commands)[99:102] == [600, 601, 1]


@pytest.mark.parametrize("kind", CHANGES)
@pytest.mark.parametrize("rounds", [30, pytest.param(1500, marks=pytest.mark.long)])
def test_random_pipelines_match_multi_exec_or_change_nothing(
    client: redis.Redis, handle: RedisHandle, kind: str, rounds: int
) -> None:
    """The keys are tiny, so that commands empty them. A low limit makes the server treat them as large."""
    rng, applied = random.Random(kind), 0
    for _ in range(rounds):
        commands = rng.choices(CHANGES[kind].split("; ") * 4 + OTHERS[kind].split("; "), k=rng.randint(1, 5))
        limit = rng.choice([0, 0, 60, 2000])
        client.eval(FILL, 0, 4, FUTURE)
        with client.pipeline() as transaction:
            for command in [*commands, "INCR n"]:
                transaction.execute_command(*command.split())
            try:
                expected = transaction.execute(), client.eval(CONTENT, 0)
            except redis.ResponseError:
                expected = None
        client.eval(FILL, 0, 4, FUTURE)
        before = client.eval(CONTENT, 0)
        with pytest.raises(StoreFailed):
            run(handle, *commands, FAILS, undo_limit=limit)
        assert client.eval(CONTENT, 0) == before, commands
        try:
            results = run(handle, *commands, "INCR n", undo_limit=limit)
        except StoreFailed as error:
            assert expected is None or "TOOLARGE" in str(error), commands  # noqa: PT017
            assert client.eval(CONTENT, 0) == before, commands
        else:
            applied += 1
            assert (results, client.eval(CONTENT, 0)) == expected, commands
    assert applied > rounds / 5


def test_hash_field_expiry_is_rolled_back(client: redis.Redis, handle: RedisHandle) -> None:
    if not client.eval("return redis.call('COMMAND', 'INFO', 'HPEXPIREAT')[1]", 0):
        pytest.skip("needs a server with hash field expiry")
    client.hset("h", mapping={"a": 1, "b": 2})
    client.set("text", "text")
    client.hpexpireat("h", FUTURE, "a")
    for command in ("HSET h a 5", "HDEL h a b", "HPERSIST h FIELDS 1 a", "HEXPIRE h 99 FIELDS 2 a b"):
        with pytest.raises(StoreFailed, match="INCR, ERR"):
            run(handle, command, FAILS, undo_limit=0)
        assert (client.hmget("h", ["a", "b"]), client.hpexpiretime("h", "a", "b")) == ([b"1", b"2"], [FUTURE, -1])


def test_denied_undo_command_falls_back_to_key_copy_or_fails(
    backend: Backend, client: redis.Redis, handle: RedisHandle
) -> None:
    client.eval(FILL, 0, 600, FUTURE)
    client.execute_command("ACL", "SETUSER", "limited", "reset", "on", "nopass", "~*", "+@all", "-srem")
    before = client.eval(CONTENT, 0)
    with backend.server.client(username="limited", password="-") as limited:
        handle = RedisReceiver(limited).claim("r", stamp(8))
        for limit, reason in ((0, "permission to run SREM"), (2**20, "INCR, ERR")):
            with pytest.raises(StoreFailed, match=reason):
                run(handle, "HSET h 1 2", "SADD s new", FAILS, undo_limit=limit)
            assert client.eval(CONTENT, 0) == before


def test_documented_acl_permissions_are_sufficient(backend: Backend, client: redis.Redis) -> None:
    client.eval(FILL, 0, 600, FUTURE)
    make_worker(client)
    rules = "~z ~text +incr +hget +dump +restore +memory|usage +pexpiretime +pexpireat +time +@sortedset"
    client.execute_command("ACL", "SETUSER", "worker", *rules.split())
    with backend.server.client(**WORKER) as worker:
        handle = RedisReceiver(worker).claim("r", stamp(7))
        with pytest.raises(StoreFailed, match="INCR, ERR"):
            run(handle, "ZINCRBY z 1 3", FAILS, undo_limit=0)
        assert handle.run_script("return redis.call('ZSCORE', KEYS[1], 3)", ["z"]) == b"1"
