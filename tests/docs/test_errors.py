"""Check that docs/locks/errors.md lists exactly the public errors, and run its example of a resend."""

from __future__ import annotations

import inspect
import re

import pytest
import redis

import zkfence.etcd
import zkfence.testing
import zkfence.verify
import zkfence_receivers
from zkfence_receivers.conformance import Grant

from ..tools.lossy_proxy import Proxy
from ..tools.pages import blocks, page_path

ROOTS = {"ZkfenceError", "LockError", "ReceiverError", "Refused", "RetryableError"}  # described above the tables


def test_every_public_error_is_documented() -> None:
    public = {
        name
        for module in (zkfence, zkfence.etcd, zkfence_receivers, zkfence.testing, zkfence.verify)
        for name in module.__all__
        if inspect.isclass(error := getattr(module, name)) and issubclass(error, Exception)
    }
    rows = re.findall(r"^\| (`.*?) \|", page_path("errors.md").read_text(), re.MULTILINE)
    named = [name for row in rows for name in re.findall(r"`(\w+)`", row)]

    assert sorted(named) == sorted(public - ROOTS)


@pytest.mark.slow
def test_resend_example_counts_once_and_never_raises_retryable_error(zookeeper, redis_server) -> None:
    _, example = blocks(page_path("errors.md"))
    exec(example.code, names := {})
    with (
        Proxy(int(redis_server.partition(":")[2])) as proxy,
        redis.Redis.from_url(f"redis://127.0.0.1:{proxy.port}") as client,
        zkfence.connect(zookeeper, session_timeout=30) as zk,
        zkfence.FencedLock(zk, "stock") as grant,
    ):
        stock = zkfence_receivers.RedisReceiver(client).claim("stock", grant)
        proxy.lose_reply("sold")
        names["count_sale"](stock)

        proxy.lose_reply("sold", then=lambda: setattr(proxy, "refusing", True))
        with pytest.raises(zkfence_receivers.OutcomeUnknown) as raised:
            names["count_sale"](stock)

        proxy.refusing = False
        assert isinstance(raised.value.__cause__, zkfence.RetryableError)
        assert (proxy.lost, client.get(stock.key("sold"))) == (2, b"2")


def test_resend_example_does_not_repeat_half_applied_pipeline() -> None:
    _, example = blocks(page_path("errors.md"))
    exec(example.code, names := {})
    with zkfence.testing.LocalRedis() as server, server.client() as client:
        stock = zkfence_receivers.RedisReceiver(client).claim("stock", Grant(7))
        client.execute_command("ACL SETUSER default -set")  # INCR works, but storing the mark fails
        with pytest.raises(zkfence_receivers.OutcomeUnknown) as raised:
            names["count_sale"](stock)

        assert raised.value.half_done
        assert client.get(stock.key("sold")) == b"1"
