"""Use read and write locks, a semaphore with three shards, and a reentrant lock."""

import sys

import zkfence
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, FencedWriteLock
from zkfence_receivers import ReadOnlyStamp, SqliteReceiver

hosts, database = sys.argv[1:]

with zkfence.connect(hosts) as zk, SqliteReceiver(database) as store:
    with FencedWriteLock(zk, "pages/7") as grant:
        page = store.claim("page-7", grant)
        page.write(b"text")
        with page.transaction() as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS visits (page TEXT)")
            connection.execute("INSERT INTO visits VALUES ('page-7')")
    with FencedReadLock(zk, "pages/7") as grant:
        page = store.claim("page-7", grant)
        print(page.read())
        try:
            page.write(b"no reader writes")
        except ReadOnlyStamp as error:
            print(type(error).__name__)
    with FencedSemaphore(zk, "workers", permits=3) as grant:
        store.claim(f"shard-{grant.slot}", grant).write(b"...")
        assert grant.slot in range(3)
    lock = FencedLock(zk, "again", reentrant=True)
    with lock as outer, lock as inner:
        assert outer.token == inner.token
