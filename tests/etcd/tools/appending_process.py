"""Worker for test_processes that appends lines in Redis under an `EtcdLock` until it is terminated.

It stamps each write right after the read, and sends it without rechecking that it still holds the lock.
"""

import contextlib
import itertools
import os
import random
import signal
import sys
import time

import redis

from zkfence import LockError
from zkfence.etcd import EtcdClient, EtcdLock
from zkfence.verify import Recorder
from zkfence_receivers import RedisReceiver, Refused

RESOURCE = "report"


def main(endpoint: str, url: str, history: str) -> None:
    ending: list[int] = []
    signal.signal(signal.SIGTERM, lambda signum, _: ending.append(signum))
    with EtcdClient(endpoint) as etcd, Recorder(history) as recorder, redis.Redis.from_url(url) as client:
        lock = recorder.lock(EtcdLock(etcd, RESOURCE, ttl=2))
        store = recorder.receiver(RedisReceiver(client), appending=True)
        for number in itertools.count():
            if ending:
                return
            # the recorder has already captured these errors
            with lock as grant, contextlib.suppress(LockError, Refused):
                lines = store.claim(RESOURCE, grant).read() or b""
                late = grant.stamp(RESOURCE)
                time.sleep(random.uniform(0, 0.1))
                store.apply_stamped(RESOURCE, lines + f"{os.getpid()} {number}\n".encode(), late)
                grant.check()


if __name__ == "__main__":
    main(*sys.argv[1:])
