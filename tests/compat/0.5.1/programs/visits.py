"""An SQLite block that moves between two pool threads. Usage: visits.py DATABASE, with ZKFENCE_ZK set."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import zkfence
from zkfence_receivers import SqliteReceiver

with zkfence.connect() as zk, SqliteReceiver(sys.argv[1]) as store, zkfence.FencedLock(zk, "visits") as grant:
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second, ExitStack() as stack:
        connection = first.submit(stack.enter_context, store.transaction("visits", grant)).result()
        second.submit(connection.execute, "CREATE TABLE visits AS SELECT 7 AS page").result()
        second.submit(stack.close).result()
    with store.transaction("visits", grant) as connection:
        print(connection.execute("SELECT page FROM visits").fetchall())
