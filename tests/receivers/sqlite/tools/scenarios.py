"""Subprocess scenarios for the SQLite tests: ``scenarios.py SCENARIO PATH``."""

import json
import os
import signal
import sqlite3
import sys
import threading
import time
from collections.abc import Callable

from zkfence_receivers import ReceiverError, SqliteReceiver, Stamp, StoreFailed


def stop_in_a_transaction(path: str) -> None:
    with SqliteReceiver(path) as store:
        handle = store.claim("r", Stamp(7, op=1))
        with handle.transaction() as connection:
            connection.execute("CREATE TABLE from_the_child (x)")
            os.kill(os.getpid(), signal.SIGSTOP)
        print("committed")


def in_child(work: Callable[[], None]) -> int:
    """Run ``work`` in a forked child and return the child's PID."""
    sys.stdout.flush()
    pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        work()
        status = 0
    finally:
        sys.stdout.flush()
        os._exit(status)


def wait(pid: int) -> None:
    assert os.waitpid(pid, 0)[1] == 0


def fork_between_requests(path: str) -> None:
    """Write in a child while the parent closes its receiver. The child's commits must not be lost."""
    store = SqliteReceiver(path)
    handle = store.claim("r", Stamp(7, op=1))
    handle.write(b"of the parent")
    read_fd, write_fd = os.pipe()

    def work() -> None:
        child = store.claim("r", Stamp(8, op=1))
        child.write(b"one")
        os.close(write_fd)
        os.read(read_fd, 1)  # Wait until the parent has closed its receiver.
        child.write(b"two")

    pid = in_child(work)
    os.close(read_fd)
    while store.mark("r").written != 8:  # type: ignore[union-attr]
        pass
    store.close()
    os.close(write_fd)
    wait(pid)


def fork_in_a_block(path: str) -> None:
    """Fork inside a transaction.

    The child must not be able to use that transaction or any receiver for the database.
    """
    store = SqliteReceiver(path)
    handle = store.claim("r", Stamp(7, op=1))
    handle.write(b"of the parent")

    def work() -> None:
        for attempt in (lambda: store.mark("r"), lambda: SqliteReceiver(path), lambda: store.claim("s", Stamp(1))):
            try:
                attempt()
            except StoreFailed as error:
                assert "forked" in str(error), error  # noqa: PT017
            else:
                raise AssertionError("the forked child used the database")

    child_errors: list[str] = []
    try:
        with handle.transaction() as connection:
            connection.execute("CREATE TABLE t (x)")
            wait(in_child(work))
            sys.stdout.flush()
            pid = os.fork()
            if pid == 0:
                try:
                    connection.execute("INSERT INTO t VALUES (1)")
                except sqlite3.DatabaseError:
                    child_errors.append("denied")
            else:
                wait(pid)
                connection.execute("INSERT INTO t VALUES (2)")
    except ReceiverError as error:
        child_errors.append(str(error))
    if child_errors:
        assert len(child_errors) == 2, child_errors
        assert "forked process" in child_errors[1]
        sys.exit(0)  # Exit normally, so that Python runs all finalizers.
    handle.write(b"of the parent again")
    store.close()


def fork_while_threads_write(path: str) -> None:
    store = SqliteReceiver(path, lock_timeout=60)
    stop = threading.Event()
    # SQLite's write lock is not fair. Without the barrier, a thread may still be waiting to claim after the children
    # exit.
    all_have_written = threading.Barrier(4, timeout=60)

    def write(number: int) -> None:
        handle = store.claim(f"thread-{number}", Stamp(7, op=1))
        iteration = 0
        handle.write(b"0")
        all_have_written.wait()
        while not stop.is_set():
            iteration += 1
            handle.write(b"%d" % iteration)
            assert handle.read() == b"%d" % iteration
        assert handle.read() == b"%d" % iteration

    threads = [threading.Thread(target=write, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    all_have_written.wait()

    def work(number: int) -> None:
        handle = store.claim(f"child-{number}", Stamp(7, op=1))
        for iteration in range(5):
            handle.write(b"%d" % iteration)

    children = [in_child(lambda number=number: work(number)) for number in range(6)]  # type: ignore[misc]
    for pid in children:
        wait(pid)
    stop.set()
    for thread in threads:
        thread.join()
    print(json.dumps([store.claim(f"child-{number}", Stamp(8, op=1)).read() == b"4" for number in range(6)]))
    store.close()


def fork_while_threads_read(path: str) -> None:
    """The reads overlap, so the database is never idle unless the fork blocks new requests."""
    store = SqliteReceiver(path)
    store.claim("r", Stamp(7, op=1)).write(bytes(2_000_000))
    stop = threading.Event()
    all_started = threading.Barrier(17, timeout=60)

    def read() -> None:
        store.snapshot("r")
        all_started.wait()
        while not stop.is_set():
            store.snapshot("r")

    threads = [threading.Thread(target=read, daemon=True) for _ in range(16)]
    for thread in threads:
        thread.start()
    all_started.wait()
    time.sleep(0.1)  # lets the reads begin
    child = in_child(lambda: store.claim("child", Stamp(7, op=1)).write(b"forked"))
    stop.set()
    wait(child)
    for thread in threads:
        thread.join()
    print(store.claim("child", Stamp(8, op=1)).read().decode())
    store.close()


if __name__ == "__main__":
    globals()[sys.argv[1].replace("-", "_")](sys.argv[2])
