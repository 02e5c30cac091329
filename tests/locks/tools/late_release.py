"""Releases a lock during interpreter shutdown, when no other thread runs. Usage: late_release.py CLIENT ADDRESS HOW"""

import asyncio
import logging
import sys
import time
import uuid
from contextlib import suppress

from kazoo.client import KazooClient

import zkfence.aio
from zkfence.etcd import EtcdClient, EtcdLock

kind, address, how = sys.argv[1:]
logging.basicConfig(level=logging.DEBUG, handlers=[logging.NullHandler()])  # a log record needs a thread, too
name, timeout = uuid.uuid4().hex, 6 if how == "expired" else 600  # a release that waits this long fails the test
if kind == "etcd":
    client = EtcdClient(address)
    lock = EtcdLock(client, name, ttl=timeout)
else:
    client = KazooClient(address, timeout=timeout)
    client.start()
    lock = zkfence.FencedLock(client, name, session_timeout=timeout)


def rows(lock):
    try:
        with lock:
            yield
    finally:
        print("released", sys.is_finalizing(), flush=True)


class Job:
    def __init__(self, grant):
        self.grant = grant
        grant.on_lost(repr)

    def __del__(self):
        with suppress(zkfence.LockLost):
            while how == "expired":
                self.grant.check()
                time.sleep(0.1)
        if how == "closed":
            client.close()
        if how == "asyncio":
            loop.run_until_complete(self.grant.release())
        else:
            self.grant.release()
        print("released", sys.is_finalizing(), flush=True)


if how == "generator":
    next(job := rows(lock))
elif how == "set":
    next(job := rows(zkfence.FencedLocks(client, [name, f"{name}-2"], session_timeout=timeout)))
elif how == "asyncio":
    loop = asyncio.new_event_loop()
    job = Job(loop.run_until_complete(zkfence.aio.FencedLock(client, name, session_timeout=timeout).acquire()))
else:
    job = Job(lock.acquire())
