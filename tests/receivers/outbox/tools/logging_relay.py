"""A relay that logs its calls, which fail at random: ``logging_relay.py KIND ADDRESS ZOOKEEPER LOG SEED SLOTS``.

It also runs with the last release. An entry whose body is "poison" always fails, and one whose body is "kills" kills
the process, more slowly than a relay waits for an interrupted entry. The destination has a rate limit.
"""

import contextlib
import os
import random
import signal
import sys
import time
from collections import Counter

from databases import DATABASES

import zkfence
from zkfence_receivers import Outbox
from zkfence_receivers._outbox import _relay

KIND, ADDRESS, ZOOKEEPER, LOG, SEED, SLOTS = sys.argv[1:]
CHANCE, FILE = random.Random(SEED), os.open(LOG, os.O_WRONLY | os.O_APPEND)
PATIENCE = 0.1
POSTPONEMENT = 2
CALLS_PER_SECOND = 40
calls = Counter()  # by second

if hasattr(_relay, "_HUNG_AFTER"):  # the last release
    _relay._HUNG_AFTER = PATIENCE
    _relay._POSTPONEMENT = POSTPONEMENT
else:
    from zkfence_receivers._outbox import _crashes

    _crashes._PATIENCE = PATIENCE
    _crashes._POSTPONEMENT = POSTPONEMENT


class LoggedTerm:
    token = 0
    is_stopped = False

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
    calls[second := int(time.time())] += 1
    fails = entry.body != b"mail" or CHANCE.random() < 0.2 or calls[second] > CALLS_PER_SECOND
    os.write(FILE, f"{'failed' if fails else 'delivered'} {entry.key} {token}\n".encode())
    time.sleep(CHANCE.uniform(0, 0.02))
    if entry.body == b"kills":
        time.sleep(5 * PATIENCE)
        os.kill(os.getpid(), signal.SIGKILL)
    if fails:
        raise ConnectionError


while True:
    with (
        contextlib.suppress(zkfence.ZkfenceError),  # the session expires during a pause
        zkfence.connect(ZOOKEEPER, session_timeout=1.0) as zk,
        DATABASES[KIND](ADDRESS).open() as store,
    ):
        terms = map(LoggedTerm, zkfence.Leadership(zkfence.FencedLock(zk, "outbox")))
        Outbox(store).relay(terms, send, tries=CHANCE.choice([1, 1, 2, 5]), concurrency=int(SLOTS))
