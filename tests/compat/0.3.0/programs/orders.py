"""One lock per order, a protected table and retired marks. Usage: orders.py DSN, with ZKFENCE_ZK set."""

import sys
import time
from pathlib import Path

import psycopg
import zkfence
from zkfence_receivers import FileReceiver, PostgresReceiver, StaleToken

with zkfence.connect() as zk, PostgresReceiver(sys.argv[1], max_connections=2) as store:
    store.migrate()
    with psycopg.connect(sys.argv[1]) as other:
        other.execute("CREATE TABLE orders (id integer PRIMARY KEY, state text)")
        other.execute(PostgresReceiver.protect_sql("orders", resource="order-{id}", audit=True))
    store.protect("orders", resource="order-{id}")

    with zkfence.FencedLocks(zk, ["order-1", "order-2"], temporary=True) as grants:
        with store.transaction(grants) as connection:
            connection.execute("INSERT INTO orders VALUES (1, 'new'), (2, 'new')")

    with zkfence.FencedLock(zk, "order-1", temporary=True) as grant:
        late = grant.delegate()
        with store.transaction("order-1", grant) as connection:
            connection.execute("UPDATE orders SET state = 'paid' WHERE id = 1")
        with FileReceiver("receipts") as files:
            with files.claim("1.txt", grant).open("w+b") as file:
                file.write(b"due 7")
                file.seek(0)
                file.write(b"got")
            with files.claim_dataset("1", grant).stage(keep_path=True) as stage:
                Path(stage.path, "lines.csv").write_text("tea")

    with psycopg.connect(sys.argv[1], autocommit=True) as other:
        try:
            other.execute("DELETE FROM orders")
        except psycopg.Error as error:
            print(error.sqlstate, other.execute("SELECT state FROM orders ORDER BY id").fetchall())

    while zkfence.retire_marks(zk, store, "order-").oldest_lock is not None:
        time.sleep(0.1)
    try:
        store.claim("order-1", late)
    except StaleToken as error:
        print("late claim rejected", error.mark, error.floor > late.token)
    store.unprotect("orders")

with FileReceiver("receipts", read_only=True) as files:
    print(Path(files.snapshot("1.txt").path).read_text(), files.snapshot("1").path == stage.path)
