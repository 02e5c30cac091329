"""A worker that claims a resource in each store, waits for a line on stdin, and then uses its claims.

Arguments: the ZooKeeper hosts, a key of `HOLD`, the resource, and the stores' URLs. It prints two lines of JSON: its
session's credentials, and the errors that it got.
"""

import contextlib
import json
import sys

import zkfence
from zkfence_receivers import open_receiver


@contextlib.contextmanager
def lock_set(zk):
    with zkfence.FencedLocks(zk, ["other", "report"]) as grants:
        yield grants["report"]


@contextlib.contextmanager
def leader(zk):
    for term in zkfence.Leadership(zkfence.FencedLock(zk, "report")):
        yield term.grant
        break


HOLD = {
    "exclusive": lambda zk: zkfence.FencedLock(zk, "report"),
    "temporary": lambda zk: zkfence.FencedLock(zk, "report", temporary=True),
    "writer": lambda zk: zkfence.FencedWriteLock(zk, "report"),
    "reader": lambda zk: zkfence.FencedReadLock(zk, "report"),
    "semaphore": lambda zk: zkfence.FencedSemaphore(zk, "report", permits=1),
    "lock set": lock_set,
    "leader": leader,
}


def error_of(handle, kind):
    try:
        handle.read() if kind == "reader" else handle.write(b"stale")
    except zkfence.ZkfenceError as error:
        return type(error).__name__
    return None


def main(hosts, kind, resource, *urls):
    with contextlib.suppress(zkfence.LockLost), contextlib.ExitStack() as stack:
        zk = stack.enter_context(zkfence.connect(hosts, session_timeout=60))
        grant = stack.enter_context(HOLD[kind](zk))
        stores = [stack.enter_context(open_receiver(url)) for url in urls]
        handles = {
            "grant": [store.claim(resource, grant) for store in stores],
            "delegate": [store.claim(resource, grant.delegate()) for store in stores],
        }
        print(json.dumps([zk.client_id[0], zk.client_id[1].hex()]), flush=True)
        input()
        print(json.dumps({key: [error_of(handle, kind) for handle in handles[key]] for key in handles}))


if __name__ == "__main__":
    main(*sys.argv[1:])
