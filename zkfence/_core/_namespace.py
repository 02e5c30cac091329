"""Finding and creating a namespace."""

from __future__ import annotations

from collections.abc import Callable

from .._errors import MissingChroot, NamespaceDamaged
from ._cache import Namespace
from ._layout import Layout, dump, load_namespace_id
from ._operations import (
    Backoff,
    BadVersion,
    ConnectionLost,
    Create,
    Failure,
    Get,
    Multi,
    Node,
    NodeExists,
    NoNode,
    NotEmpty,
    Seal,
    SessionView,
    SetData,
    Steps,
    pace,
    read,
    send,
    send_one,
    unwrap,
)


def find_namespace(layout: Layout, session: SessionView, fresh_id: Callable[[], str]) -> Steps[Namespace]:
    """Return the cached namespace, or read and watch it. Create it if it does not exist.

    ``fresh_id`` must return a new id on every call, because a deleted namespace may already have issued tokens.
    """
    tries = 0
    while (known := session.cache.namespace(layout.namespace)) is None:
        yield from pace(tries := tries + 1)
        seal = Seal(layout.namespace, session.connection)
        epoch, node = yield from read(Get(layout.epoch), Get(layout.namespace, seal=seal))
        if isinstance(node, NoNode) or isinstance(epoch, NoNode):
            yield from create_namespace(layout, dump(id=fresh_id()))
            continue
        unwrap(epoch)
        namespace_id = load_namespace_id(layout.namespace, unwrap(node).data)
        return session.cache.add_namespace(Namespace(seal, namespace_id, node.stat.version))
    return known


def create_namespace(layout: Layout, identity: bytes, issued: int = 0) -> Steps[None]:
    """Create the namespace in one transaction, unless it exists. Raise `NamespaceDamaged` if it is incomplete.

    ``identity`` is the data of the namespace node, and ``issued`` is the initial value of ``/epoch``.
    """
    # Read the namespace node again at the end, to distinguish missing children from a concurrent deletion.
    found, locks, epoch, found_again = yield from read(
        Get(layout.namespace), Get(layout.locks), Get(layout.epoch), Get(layout.namespace)
    )
    if isinstance(found, NoNode):
        (root,) = yield from read(Get("/"))
        if isinstance(root, NoNode):
            raise MissingChroot
        for ancestor in layout.ancestors:
            (existing,) = yield from read(Get(ancestor))
            if isinstance(existing, NoNode):
                replies = yield from send(Create(ancestor))
                # The transaction below detects a race or a lost response. Other errors are raised here.
                if not isinstance(replies.results[0], Failure):
                    unwrap(replies.results[0])
        head: Create | SetData = Create(layout.namespace, identity)
    else:
        node: Node = unwrap(found)
        if not isinstance(epoch, NoNode):
            return  # another client has created the namespace
        if isinstance(found_again, NoNode) or unwrap(found_again).stat.czxid != node.stat.czxid:
            return
        if node.data or not isinstance(locks, NoNode):
            raise NamespaceDamaged(layout.epoch, "the namespace exists, but its epoch node is missing")
        head = SetData(layout.namespace, identity, node.stat.version)  # an empty node created by an administrator
    # Only an adoption passes `issued`. Increments of /epoch check the versions of /epoch and of the namespace node, and
    # both restart at 0 in a rebuilt namespace. Write the node once more, so that a delayed increment for the lost
    # namespace fails that check instead of lowering /epoch.
    heads = (head, SetData(layout.namespace, identity)) if issued else (head,)
    try:
        yield from send_one(Multi((*heads, Create(layout.epoch, str(issued).encode()), Create(layout.locks))))
    except (NodeExists, NoNode, BadVersion, NotEmpty, ConnectionLost):
        yield Backoff(0)
