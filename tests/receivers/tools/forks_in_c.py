"""Programs that fork as uWSGI does, without Python's hooks: ``forks_in_c.py SCENARIO ARGUMENTS``."""

import asyncio
import contextlib
import ctypes
import os
import signal
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

from zkfence_receivers import ReceiverError, Stamp, StoreBusy, StoreFailed, open_receiver
from zkfence_receivers._files._names import FileNames
from zkfence_receivers._shared import _fork

SERVER_ID = {"postgresql": "SELECT pg_backend_pid()", "mysql": "SELECT CONNECTION_ID()"}


def fork():
    """Other threads must be blocked, because the child would wait forever for one that has requested the GIL."""
    pid = ctypes.PyDLL(None).fork()
    if not pid:
        signal.alarm(100)
    return pid


def start_child(work):
    if pid := fork():
        return pid
    try:
        work()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def join(pid):
    assert os.waitpid(pid, 0)[1] == 0, "the child has failed"


@contextlib.contextmanager
def raises(kind, text=""):
    try:
        yield
    except kind as error:
        assert text in str(error), error  # noqa: PT017
    else:
        raise AssertionError(f"{kind.__name__} was not raised")


def stamp(token):
    return Stamp(token, "lock", f"holder-{token}", op=1)


def query(connection, statement):
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor.fetchone()[0] if cursor.description else None


def server_id(store, url, token, resource="r"):
    with store.transaction(resource, stamp(token)) as connection:
        return query(connection, SERVER_ID[url.partition(":")[0]])


def sql_connections_are_not_shared(url):
    store = open_receiver(url)
    parents = server_id(store, url, 1)

    def start_with_threads():
        with ThreadPoolExecutor(4) as threads:
            assert parents not in threads.map(lambda number: server_id(store, url, 2, f"r{number}"), range(4))

    def start_with_new_receiver():
        own = open_receiver(url)
        assert server_id(own, url, 3) == server_id(own, url, 4) != parents
        assert server_id(store, url, 5) != parents

    for work in (start_with_threads, start_with_new_receiver, store.close):
        join(start_child(work))
    assert server_id(store, url, 6) == parents


def asyncio_connections_are_not_shared(dsn, schema):
    from zkfence_receivers import aio

    store = aio.PostgresReceiver(dsn, schema=schema)

    async def backend(token):
        async with store.transaction("r", stamp(token)) as connection:
            return connection.info.backend_pid

    def use():
        assert asyncio.run(backend(2)) != parents

    parents = asyncio.run(backend(1))
    for work in (use, lambda: asyncio.run(store.aclose())):
        join(start_child(work))
    assert asyncio.run(backend(3)) == parents


def child_cannot_commit_block(url):
    store, child = open_receiver(url), None
    try:
        with store.transaction("r", stamp(1)) as connection:
            query(connection, "INSERT INTO things (id, value) VALUES (2, 0)")
            if child := fork():
                join(child)
                raise LookupError
    except (LookupError, ReceiverError) as error:
        if child == 0:
            os._exit(0 if "forked" in str(error) else 1)
        assert isinstance(error, LookupError), error  # noqa: PT017
    else:
        os._exit(1)


def file_lock_excludes_child(root):
    store = open_receiver(f"file://{root}?lock_timeout=0.05")
    store.claim("r", stamp(1))
    reader, writer = os.pipe()

    def claim():
        os.read(reader, 1)
        with raises(StoreBusy):
            store.claim("r", stamp(2))

    child = start_child(claim)
    with store._locks.hold(FileNames.of("r").lock, "r"):  # a request of the parent is in progress
        os.write(writer, b"x")
        join(child)
    assert store.mark("r").token == 1


def sqlite_works_only_if_no_connection_is_inherited(path):
    store = open_receiver(path)
    join(start_child(lambda: store.claim("r", stamp(1)).write(b"child")))
    handle = store.claim("r", stamp(2))
    assert handle.read() == b"child"

    def use():
        for call in (lambda: store.claim("r", stamp(3)), lambda: store.mark("r"), lambda: open_receiver(path)):
            with raises(StoreFailed, "forked"):
                call()

    join(start_child(use))
    handle.write(b"parent")
    store.close()
    join(start_child(lambda: open_receiver(path).claim("r", stamp(4))))


def sqlite_child_does_not_delete_newer_log(path):
    store = open_receiver(path)
    store.claim("r", stamp(1))
    reader, writer = os.pipe()
    child = start_child(lambda: os.read(reader, 1) and store.close())
    store.close()
    kept = []  # the writer exits without closing, so its commit is only in the log
    join(start_child(lambda: kept.append(open_receiver(path)) or kept[0].claim("r", stamp(2))))
    os.write(writer, b"x")
    join(child)
    assert open_receiver(path).mark("r").token == 2


def hooks_run_once_before_any_thread_continues():
    runs, waiting = [], threading.Barrier(4)

    def slow_hook():
        threading.Event().wait(0.05)  # lets the other threads arrive
        runs.append(os.getpid())

    def notice(_):
        waiting.wait()
        _fork.notice_fork()
        return len(runs)

    def notice_together():
        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(notice, range(4))) == [1] * 4

    _fork.after_fork(slow_hook)
    join(start_child(notice_together))
    assert not runs


if __name__ == "__main__":
    sys.setswitchinterval(100)  # a thread that this program starts runs until it blocks
    globals()[sys.argv[1]](*sys.argv[2:])
