"""A holder whose turn ends without it knowing, as after a long pause."""

from __future__ import annotations

import zkfence
from zkfence._admin._locks import break_lock


def end_turn_of_holder(zk: zkfence.Client, lock_name: str) -> None:
    holder = zkfence.FencedLock(zk, lock_name).holder()
    assert holder is not None
    break_lock(zk, lock_name, holder.token)
