"""Run the ioredis example of docs/services/redis-protocol.md with the page's own program and command."""

import os
import subprocess
import sysconfig
from collections.abc import Iterator

import pytest

from zkfence_receivers import RedisReceiver, Stamp, Token
from zkfence_receivers._redis._library import LIBRARY

from ..receivers.redis.tools.foreign import keys_of, msgpack
from ..tools.lossy_proxy import Proxy
from ..tools.pages import ROOT, blocks, page_path

_BLOCKS = list(blocks(page_path("redis-protocol.md")))
[PROGRAM] = [block.code for block in _BLOCKS if block.code.startswith("// sell.js")]
[COMMAND] = [block.code for block in _BLOCKS if "node sell.js" in block.code]
CHANGE = "\r\nzkfence_1_change\r\n"


@pytest.fixture
def client(zkfence_redis, redis_server):
    with zkfence_redis.client() as client:
        client.set("copies", 10)
        client.function_load(LIBRARY, replace=True)
        yield client


@pytest.fixture
def proxy(zkfence_redis) -> Iterator[Proxy]:
    with Proxy(zkfence_redis.port) as proxy:
        yield proxy


@pytest.fixture
def sell(zookeeper, proxy, tmp_path):
    def run(program: str = PROGRAM, command: str = COMMAND) -> subprocess.CompletedProcess[str]:
        (tmp_path / "sell.js").write_text(program)
        command = command.replace("redis.example:6379", f"127.0.0.1:{proxy.port}")
        command = command.replace("zk1:2181,zk2:2181,zk3:2181", zookeeper)
        environment = {
            **os.environ,
            "PATH": f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}",
            "NODE_PATH": str(ROOT / ".venv" / "node" / "node_modules"),
            "ZKFENCE_SESSION_TIMEOUT": "30",
        }
        return subprocess.run(["sh", "-ec", command], cwd=tmp_path, env=environment, capture_output=True, text=True)

    return run


def stock(client) -> tuple[int, int]:
    """Return the remaining copies and the number of sales."""
    return int(client.get("copies")), client.llen("sales")


def test_equal_sales_are_all_applied_until_sold_out(client, sell):
    first = sell()
    assert (first.returncode, stock(client)) == (0, (4, 2)), first.stderr

    second = sell()
    assert (second.returncode, stock(client)) == (1, (1, 3))
    assert "Error: sold out" in second.stderr


@pytest.mark.parametrize("lose", [Proxy.lose_request, Proxy.lose_reply])
def test_resent_change_is_applied_once(client, proxy, sell, lose):
    lose(proxy, CHANGE)

    ran = sell()

    assert (ran.returncode, proxy.lost, stock(client)) == (0, 1, (4, 2)), ran.stderr


def test_ioredis_applies_an_unnumbered_change_twice(client, proxy, sell):
    proxy.lose_reply(CHANGE)

    ran = sell(PROGRAM.replace("number, payload);", '"", payload);'))

    assert (ran.returncode, stock(client)) == (0, (1, 3)), ran.stderr


def test_newer_claim_rejects_the_resent_change_and_ends_the_program(client, proxy, sell):
    def take_over():
        store = RedisReceiver(client)
        mark = store.mark("stock")
        store.claim("stock", Stamp(Token(mark.token + 1), mark.lock, "successor"))

    proxy.lose_reply(CHANGE, then=take_over)

    ran = sell()

    assert (ran.returncode, stock(client)) == (1, (7, 1))
    assert "Error: stale-token" in ran.stderr


@pytest.mark.parametrize("claimed_before", [False, True], ids=["no mark", "an earlier holder's mark"])
def test_run_without_store_is_rejected_and_the_documented_claim_fixes_it(client, sell, claimed_before):
    if claimed_before:
        assert sell().returncode == 0
        client.set("copies", 10)
        client.delete("sales")
    without_store = COMMAND.replace("--store $URL ", "")

    ran = sell(command=without_store)

    assert (ran.returncode, stock(client)) == (1, (10, 0))
    assert "Error: mark-corrupt" in ran.stderr

    claim = 'await redis.call("FCALL", "zkfence_1_claim", 2, ...resource, "write", process.env.ZKFENCE_SENDER, "");'
    ran = sell(PROGRAM.replace("function main() {", "function main() {" + claim), without_store)

    assert (ran.returncode, stock(client)) == (0, (4, 2)), ran.stderr


@pytest.mark.parametrize(("size", "stored"), [(253, True), (254, False)])
def test_duplicate_reply_holds_a_result_of_up_to_256_bytes(client, size, stored):
    client.set("text", "x" * size)  # MessagePack adds three bytes
    sender, number, keys = "7 10 6 ns/reports guid-a", "1 digest", [*keys_of("reports"), "text"]
    client.fcall("zkfence_1_claim", 2, *keys[:2], "write", sender, "")
    call = ["zkfence_1_change", 3, *keys, "write+", sender, number, msgpack([1 << 20, [["GET", "text"]]])]

    (_, result), (verdict, mark) = client.fcall(*call), client.fcall(*call)

    _written, _, rest = mark.removeprefix(f"2 {sender} {number} ".encode()).partition(b" ")
    assert (verdict, rest) == (b"duplicate", b"+" + result if stored else b"-")
