"""Creating a counter path together with its first contender."""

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

# The errors with which a transaction that opens a lock fails if another client has changed the same nodes first.
LOST_RACE: Final = (BadVersion, NodeExists, NoNode)


def create_with_first_contender(
    attempt: Attempt, session: SessionView, epoch: int, changes: Sequence[Create | Delete | SetData | Check]
) -> Steps[None]:
    """Create the counter path of ``epoch`` with the attempt's node in it, in one transaction with ``changes``.

    ``changes`` are the caller's operations that move the lock to that epoch. Creating the contender in the same
    transaction saves a round trip. It also matters for a temporary lock, whose counter path is a container node: the
    server never removes a container that has not had a child, so the lock would remain if its client died between two
    separate requests.

    If the response is lost, this searches for the attempt's node, and raises `ConnectionLost` only if that node does
    not exist. Raises the transaction's error if it failed, or `NoNode` if it succeeded but the new node has already
    been deleted.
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
