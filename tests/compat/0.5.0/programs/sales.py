"""A block that is entered in one thread and left in another. Usage: sales.py DSN, with ZKFENCE_ZK set."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import zkfence
from zkfence_receivers import PostgresReceiver

with zkfence.connect() as zk, PostgresReceiver(sys.argv[1]) as store, ThreadPoolExecutor(1) as pool:
    store.migrate()
    with zkfence.FencedLock(zk, "sales") as grant:
        with ExitStack() as stack:
            connection = pool.submit(stack.enter_context, store.transaction("sales", grant)).result()
            connection.execute("CREATE TABLE sales AS SELECT 7 AS amount")
        with store.transaction("sales", grant) as connection:
            print(connection.execute("TABLE sales").fetchall())
