"""Run outbox workers and relays and kill them at random: ``kill_runner.py KIND ADDRESS ZOOKEEPER URL KILLS``.

Each worker locks a random order and inserts its next numbers into both the ``numbers`` table and the outbox. After the
last kill, the relays drain the outbox.
"""

import os
import random
import signal
import sys
import time
from collections.abc import Callable

import urllib3
from databases import DATABASES

import zkfence
from zkfence_receivers import Outbox, OutboxEntry

KIND, ADDRESS, ZOOKEEPER, URL, KILLS = sys.argv[1:]
DATABASE = DATABASES[KIND](ADDRESS)
ORDERS = [f"order-{number}" for number in range(4)]


def wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.05)


def work() -> None:
    with zkfence.connect(ZOOKEEPER, session_timeout=1.0) as zk, DATABASE.open() as store:
        outbox = Outbox(store)
        while True:
            # Limit the backlog so that the relays can drain it.
            wait_until(lambda: DATABASE.count("sent IS NULL") < 20)
            order = random.choice(ORDERS)
            grant = zkfence.FencedLock(zk, order).try_acquire()
            if grant is None:
                continue
            with grant, store.claim(order, grant).transaction() as connection:
                for _ in range(5):
                    number = DATABASE.count(f"resource = '{order}'", connection) + 1
                    DATABASE.run(connection, "INSERT INTO numbers VALUES (%s, %s)", order, number)
                    outbox.add(connection, order, str(number).encode())


def relay() -> None:
    def send(entry: OutboxEntry) -> bytes:
        url, headers = f"{URL}/{entry.resource}", {"Idempotency-Key": entry.key}
        return urllib3.request("POST", url, body=entry.body, headers=headers, timeout=20, retries=False).data

    with zkfence.connect(ZOOKEEPER, session_timeout=1.0) as zk, DATABASE.open() as store:
        Outbox(store).relay(zkfence.Leadership(zkfence.FencedLock(zk, "outbox")), send)


def start(job: Callable[[], None]) -> int:
    """Run ``job`` in a loop in a child process and return its PID. Forking avoids repeating the imports."""
    child = os.fork()
    if child:
        return child
    while True:
        try:
            job()
        except zkfence.ZkfenceError as error:  # The session can expire on a busy machine.
            print(f"{job.__name__}: {type(error).__name__}: {error}", file=sys.stderr)


def kill(child: int) -> None:
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)


with DATABASE.open() as first:
    Outbox(first).relay([], print)  # SQLite creates the outbox table on first use.
jobs = [work, work, relay, relay]
children = [start(job) for job in jobs]
for _ in range(int(KILLS)):
    before = DATABASE.count("sent IS NOT NULL")
    wait_until(lambda before=before: DATABASE.count("sent IS NOT NULL") > before)  # Wait for progress between kills.
    time.sleep(random.uniform(0, 0.3))
    index = random.randrange(len(children))
    kill(children[index])
    children[index] = start(jobs[index])
for worker in children[:2]:
    kill(worker)
for order in ORDERS:  # The server may still be committing for a killed worker, so wait for the marks' row locks.
    DATABASE.sql(f"UPDATE {DATABASE.marks} SET resource = resource WHERE resource = %s", order)
wait_until(lambda: not DATABASE.count("sent IS NULL"))
for last in children[2:]:
    kill(last)
