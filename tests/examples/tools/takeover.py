"""A helper that breaks the current holder's lock, to simulate a session expiry during a long pause."""

import zkfence
from zkfence._admin._locks import break_lock


def break_current_lock(zk: zkfence.Client, lock_name: str) -> None:
    holder = zkfence.FencedLock(zk, lock_name).holder()
    assert holder is not None
    break_lock(zk, lock_name, holder.token)
