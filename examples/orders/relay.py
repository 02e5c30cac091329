import json
import os

import zkfence
from metrics import start_metrics
from worker import pay, post, store
from zkfence_receivers import Outbox, OutboxEntry


def send(entry: OutboxEntry) -> None:
    event = json.loads(entry.body)
    if event["state"] == "paying":
        pay.delay(event["order"])
    else:
        post(os.environ["MAIL_URL"], entry.key, event)


start_metrics()  # stops at a normal exit
with zkfence.connect() as zk, zkfence.exit_on_signals(interrupt=False) as stopping:
    lock = zkfence.FencedLock(zk, "outbox")
    Outbox(store).relay(zkfence.Leadership(lock, until=stopping), send)
