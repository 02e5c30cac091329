"""A relay with eight slots, whose `send` does what each body says: ``faulty_relay.py KIND ADDRESS MODE TOKEN``."""

import contextlib
import os
import signal
import sys
import threading
import time

from databases import DATABASES

import zkfence
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import Outbox, Stamp
from zkfence_receivers._outbox import _crashes, _relay
from zkfence_receivers.words import Stamps

KIND, ADDRESS, MODE, TOKEN = sys.argv[1:]
OUTBOX = Outbox(DATABASES[KIND](ADDRESS).open())
_relay._DRAIN_TIMEOUT = _crashes._PATIENCE = 3.0 if MODE == "supervised" else 0.0


class Term(contextlib.AbstractContextManager):
    """An endless term, which is also its grant. A killed relay then leaves no lock to wait for."""

    is_stopped = False

    def __exit__(self, *error): ...

    def stamps(self, resource):
        return Stamps(Stamp(int(TOKEN), "4711c0ffee/outbox", f"holder-{TOKEN}", op=1), lambda: None)

    def lasts(self, seconds=0.0):
        time.sleep(seconds / 10)
        return True


def send(entry):
    os.write(1, entry.body + b"\n")
    if entry.body == b"kills":
        os.kill(os.getpid(), signal.SIGKILL)
    elif entry.body == b"hangs":
        threading.Event().wait()
    elif entry.body == b"waits":
        stopping.wait()
        time.sleep(0.3)  # a relay that does not wait would return meanwhile
    else:
        time.sleep(0.02)


def relay(leadership):
    OUTBOX.relay(leadership, send, tries=1, concurrency=8)


def relay_after_main_thread():
    threading.main_thread().join()
    os.write(1, b"the main thread has ended\n")
    relay([Term()])


if MODE == "supervised":
    relay([Term()])
elif MODE == "thread":
    threading.Thread(target=relay_after_main_thread).start()
elif MODE == "daemon":
    threading.Thread(target=relay, args=([Term()],), daemon=True).start()
    sys.stdin.read()
else:
    with (
        MemoryZooKeeper() as keeper,
        zkfence.connect(keeper.hosts, session_timeout=60) as zk,
        zkfence.exit_on_signals(grace=120, interrupt=MODE == "interrupt") as stopping,
    ):
        relay(zkfence.Leadership(zkfence.FencedLock(zk, "outbox"), until=stopping if MODE == "until" else None))
