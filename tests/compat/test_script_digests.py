"""Redis recognizes a retried script by its digest, so releases must agree on it during a rolling upgrade."""

import subprocess
import sys
import uuid

import pytest

from .tools.baselines import TOP, environment_for

# A service's endpoint, which gets the same stamp again if its caller retries.
ENDPOINT = """
import sys
from zkfence_receivers import OutOfOrder, Stamp, Token, open_receiver
from zkfence_receivers._redis import _library
from zkfence_receivers.words._stamp_counter import StampedClaimant

url, op, lua_edit = sys.argv[1:]
_library.RULE += lua_edit
with open_receiver(url) as store:
    handle = store.claim("stock", StampedClaimant(Stamp(Token(7), "n/l", "a", op=int(op)), of_call=True))
    try:
        print(handle.run_script("return redis.call('INCR', KEYS[1])", [handle.key("sold")]))
    except OutOfOrder:
        print("out of order")
"""


@pytest.fixture
def sell(zkfence_redis):
    def sell(sources, op, lua_edit=""):
        command = [sys.executable, "-c", ENDPOINT, url, str(op), lua_edit]
        return subprocess.check_output(command, cwd=sources, env=environment_for(sources), text=True).strip()

    url = f"{zkfence_redis.url}?prefix={uuid.uuid4().hex}"
    return sell


def test_retry_gets_its_result_from_a_release_with_other_lua_code(sell):
    assert [sell(TOP, 1), sell(TOP, 1, "-- edited\n")] == ["1", "1"]


def test_retry_to_or_from_0_9_0_is_rejected_and_changes_nothing(sell, old_sources):
    """That release's digest covered zkfence's own Lua code."""
    old = old_sources("0.9.0")
    results = [sell(old, 1), sell(TOP, 1), sell(TOP, 2), sell(old, 2), sell(old, 3)]
    assert results == ["1", "out of order", "2", "out of order", "3"]
