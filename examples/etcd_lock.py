"""An etcd lock with a file store that rejects stale writers.

Suspend this program with Ctrl-Z at the prompt, run a second instance to completion, and resume the first with `fg`. Its
write is rejected.
"""

import os
from collections.abc import Callable

from zkfence.etcd import EtcdClient, EtcdLock
from zkfence_receivers import FileReceiver


def add_line(etcd: EtcdClient, store: FileReceiver, write: Callable[[], str]) -> None:
    with EtcdLock(etcd, "diary") as grant:
        diary, before = store.claim_and_read("diary", grant)  # earlier holders can no longer write
        diary.write((before or b"") + write().encode() + b"\n")


if __name__ == "__main__":
    with EtcdClient(os.environ["ETCD"]) as etcd, FileReceiver("diaries") as store:
        add_line(etcd, store, lambda: input("Your line: "))
