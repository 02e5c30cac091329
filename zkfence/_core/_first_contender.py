"""Creating a counter path together with its first contender."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ._attempt import Attempt
from ._layout import contender_name
from ._operations import (
    BadVersion,
    Check,
    ConnectionLost,
    Create,
    Created,
    Delete,
    Failure,
    Get,
    Multi,
    Node,
    NodeExists,
    NoNode,
    SessionLost,
    SessionView,
    SetData,
    Steps,
    send,
    unwrap,
)
from ._release import find_own_node, guid_of, remove_marker

LOST_RACE: Final = (BadVersion, NodeExists, NoNode)  # how a transaction fails if another client was faster


def create_with_first_contender(
    attempt: Attempt, session: SessionView, epoch: int, changes: Sequence[Create | Delete | SetData | Check]
) -> Steps[None]:
    """Create the counter path and the attempt's node in one transaction with ``changes``, which set the epoch.

    This saves a round trip. It also lets a temporary lock disappear if its client dies, because the server never
    removes a container node that has had no child.
    Raises the transaction's error if it failed, or `NoNode` if the new node has already been deleted.
    """
    attempt.creating(epoch)
    connection = session.connection
    path = f"{attempt.counter}/{contender_name(attempt.kind.prefix, 0)}"
    nodes = Create(attempt.counter, container=attempt.temporary), Create(path, attempt.data, ephemeral=True)
    failure, own = (yield from send(Multi((*changes, *nodes)), Get(path, watch=True))).results
    if isinstance(failure, Failure) and not isinstance(failure, SessionLost):
        attempt.lost_creates |= isinstance(failure, ConnectionLost) and not attempt.marker
        yield from remove_marker(attempt)  # after this, a delayed transaction cannot succeed
    else:
        unwrap(failure)
        attempt.marker = ""
    if failure is None and isinstance(own, Node) and guid_of(own.data) == attempt.guid:
        attempt.queued(Created(path, own.stat), session.session_id)
        attempt.connection = connection
    elif isinstance(failure, ConnectionLost | None) and (found := (yield from find_own_node(attempt, session))):
        attempt.queued(found, session.session_id)
    else:
        attempt.clear_node()
        raise failure or NoNode()
