"""Tests for the blocking locks under eventlet, with either kazoo's eventlet handler or monkey patching."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from zkfence.testing import LocalEnsemble

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
import eventlet
if sys.argv[3] == "patched":
    eventlet.monkey_patch()
import zkfence
from kazoo.client import KazooClient
from kazoo.handlers.eventlet import SequentialEventletHandler

def connect():
    if sys.argv[3] == "patched":
        return zkfence.connect(sys.argv[1])
    client = KazooClient(sys.argv[1], handler=SequentialEventletHandler())
    client.start()
    return client

tokens, inside = [], []

def contend(client):
    lock = zkfence.FencedLock(client, "a", namespace=sys.argv[2])
    for _ in range(3):
        with lock.acquire(timeout=60) as grant:
            inside.append(grant)
            assert len(inside) == 1
            tokens.append(grant.token)
            eventlet.sleep(0.002)  # long enough for another greenlet's response to arrive
            inside.remove(grant)

def give_up(lock):
    try:
        lock.acquire(timeout=0.2)
    except zkfence.LockTimeout:
        return "not free"

clients = [connect(), connect()]
for contender in [eventlet.spawn(contend, client) for client in clients * 2]:
    contender.wait()
assert len(tokens) == 12 and tokens == sorted(set(tokens))

lock = zkfence.FencedLock(clients[0], "a", namespace=sys.argv[2])
with lock as grant:
    assert eventlet.spawn(give_up, lock).wait() == "not free"
    clients[1].delete(grant.path)
    assert grant.lost.wait(60)
with zkfence.FencedLock(clients[0], "a", namespace=sys.argv[2], max_hold=0.05) as grant:
    lost = grant.lost
    with zkfence.FencedLock(clients[1], "a", namespace=sys.argv[2]).acquire(timeout=60):
        assert lost.is_set()
for client in clients:
    client.stop()
print("fine")
"""


@pytest.mark.skipif(find_spec("eventlet") is None, reason="eventlet is not installed")
@pytest.mark.parametrize("how", ["plain", "patched"])
def test_locks_work_with_eventlet(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, how: str) -> None:
    arguments = [sys.executable, "-W", "ignore", "-c", PROGRAM, zkfence_ensemble.hosts, zkfence_namespace, how]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=200, check=False)
    assert done.stdout == "fine\n", done.stderr
