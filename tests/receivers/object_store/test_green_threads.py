"""Green threads can share an Azure store, although its credential provider yields in the middle of obstore's calls."""

import subprocess
import sys

import pytest

from tests.tools.waiting import TIMEOUT

PROGRAM = """
import datetime, sys, threading, time
from obstore.store import AzureStore
from zkfence_receivers import ObjectStoreReceiver, Stamp
from tests.receivers.object_store.tools.azurite import ACCOUNT, CONTAINER, KEY

def provider():
    time.sleep(0.005)
    return {"access_key": KEY, "expires_at": datetime.datetime.now(datetime.UTC)}  # every request renews it

def open_store():
    options = {"account_name": ACCOUNT, "endpoint": sys.argv[1], "client_options": {"allow_http": True}}
    return ObjectStoreReceiver(AzureStore(CONTAINER, credential_provider=provider, **options), prefix=sys.argv[2])

def count(name):
    for token in (1, 2, 3):
        handle = store.claim(name, Stamp(token, "lock", "holder", op=1))
        handle.write((handle.read() or b"") + b"+")

{set_up}
workers = [threading.Thread(target=count, args=[name]) for name in "ab"]
[worker.start() for worker in workers], [worker.join() for worker in workers]
assert [store.size(name) for name in "ab"] == [3, 3]
"""
PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


@pytest.mark.long
@pytest.mark.parametrize("order", ["{0}; store = open_store()", "store = open_store(); {0}"], ids=["early", "late"])
@pytest.mark.parametrize("library", PATCHES)
def test_concurrent_jobs_survive_the_renewal_of_credentials(azurite, tmp_path, pytestconfig, library, order):
    program = PROGRAM.replace("{set_up}", order.format(PATCHES[library]))
    command = [sys.executable, "-W", "ignore", "-c", program, azurite.store().config["endpoint"], tmp_path.name]
    done = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
