"""A relay that logs its calls, which fail at random: ``logging_relay.py KIND ADDRESS ZOOKEEPER LOG SEED SLOTS``.

With one slot, it also runs with the last release. An entry whose body is "poison" always fails.
"""

import contextlib
import os
import random
import sys
import time

from databases import DATABASES

import zkfence
from zkfence_receivers import Outbox

KIND, ADDRESS, ZOOKEEPER, LOG, SEED, SLOTS = sys.argv[1:]
CHANCE, FILE = random.Random(SEED), os.open(LOG, os.O_WRONLY | os.O_APPEND)
OPTIONS = {} if SLOTS == "1" else {"concurrency": int(SLOTS)}


class LoggedTerm:
    token = 0

    def __init__(self, term):
        self._term, self.lasts = term, term.lasts

    def __enter__(self):
        grant = self._term.__enter__()
        LoggedTerm.token = int(grant.token)
        os.write(FILE, f"leads - {LoggedTerm.token}\n".encode())
        return grant

    def __exit__(self, *error):
        return self._term.__exit__(*error)


def send(entry):
    token = LoggedTerm.token  # a call can outlive its term
    time.sleep(CHANCE.uniform(0, 0.02))  # so that faults hit before and after the call arrives
    fails = entry.body == b"poison" or CHANCE.random() < 0.2
    os.write(FILE, f"{'failed' if fails else 'delivered'} {entry.key} {token}\n".encode())
    time.sleep(CHANCE.uniform(0, 0.02))
    if fails:
        raise ConnectionError


while True:
    with (
        contextlib.suppress(zkfence.ZkfenceError),  # the session expires during a pause
        zkfence.connect(ZOOKEEPER, session_timeout=1.0) as zk,
        DATABASES[KIND](ADDRESS).open() as store,
    ):
        terms = map(LoggedTerm, zkfence.Leadership(zkfence.FencedLock(zk, "outbox")))
        Outbox(store).relay(terms, send, tries=CHANCE.choice([1, 1, 2, 5]), **OPTIONS)
