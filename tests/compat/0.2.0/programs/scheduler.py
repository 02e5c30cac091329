"""A leader that moves money between two accounts and sends receipts. Usage: scheduler.py DATABASE, with ZKFENCE_ZK set."""

import asyncio
import sys

import zkfence
import zkfence.aio
from zkfence import events
from zkfence_receivers import Outbox, open_receiver

granted = []
events.listen(lambda event: granted.append(event) if isinstance(event, events.Granted) else None)

with zkfence.connect(session_timeout="30s") as zk, open_receiver(f"sqlite:{sys.argv[1]}?lock_timeout=1m") as store:
    outbox = Outbox(store)
    leadership = zkfence.Leadership(zkfence.FencedLock(zk, "scheduler", info="host-1"))
    with zkfence.exit_on_signals():
        for term in leadership:
            with term as grant, zkfence.FencedLocks(zk, ["b", "a"], info="transfer") as grants:
                assert term.lasts() and zkfence.is_current(zk, grant.delegate())
                for name in ("a", "b"):
                    with store.claim(name, grants[name]).transaction() as connection:
                        outbox.add(connection, name, b"receipt")
                leadership.stop()

    sent = []

    def send(entry):
        sent.append((entry.resource, entry.body))
        if len(sent) == 2:
            relay.stop()

    relay = zkfence.Leadership(zkfence.FencedLock(zk, "outbox"))
    outbox.relay(relay, send)
    print(sorted(sent), outbox.failed())

    with zkfence.FencedWriteLock(zk, "page") as grant:
        store.claim("page", grant).write(b"text")
        with grant.downgrade() as reader:
            print(store.claim("page", reader).read())


async def main():
    async with zkfence.aio.connect() as zk:
        leadership = zkfence.aio.Leadership(zkfence.aio.FencedLock(zk, "scheduler"))
        async for term in leadership:
            async with term, zkfence.aio.FencedLocks(zk, ["a", "b"]) as grants:
                print(sorted(grants))
                leadership.stop()


asyncio.run(main())
assert granted
