"""Finding and creating a namespace."""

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

    ``fresh_id`` generates the id of a new namespace, and must never return the same id twice. An earlier attempt to
    create the namespace may have succeeded, and that namespace may have issued tokens and then been deleted. Recreating
    it with the same id would issue the same tokens again, and receivers could not distinguish them from the old ones.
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
    """Try once to create the namespace node, ``/epoch`` and ``/locks`` in one transaction, unless the namespace exists.

    This also returns normally after a lost race or a lost response, so the caller must read the namespace again.
    ``identity`` is the data of the namespace node, and ``issued`` is the initial value of ``/epoch``. Raises
    `NamespaceDamaged` if ``/epoch`` is missing from a namespace that was already initialized.
    """
    # Read the namespace node both first and last. If another client deletes the namespace after the first read, the
    # namespace appears to exist without ``/epoch``. The last read reveals the deletion, so that it is not reported as
    # damage.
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
                # Ignore a `Failure` such as `NodeExists` or a lost response: if the ancestor is still missing, the
                # transaction below fails with `NoNode` and the caller retries. Raise other errors, such as
                # `AccessDenied`.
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
        # The node has neither data nor zkfence's children, as when an administrator has created it in advance.
        # Initialize it in place.
        head = SetData(layout.namespace, identity, node.stat.version)
    # `issued` is nonzero only if `zkfence namespace adopt` is rebuilding a lost namespace. A transaction that a worker
    # prepared for the lost namespace may still arrive. It sets /epoch to the value that the worker last read plus 1,
    # which can be below `issued`. That transaction checks only the versions of /epoch and of the namespace node, and
    # these could match, because versions restart at 0 in recreated nodes. Write the namespace node a second time, so
    # that its version differs from the one that the lost namespace was created with.
    heads = (head, SetData(layout.namespace, identity)) if issued else (head,)
    try:
        yield from send_one(Multi((*heads, Create(layout.epoch, str(issued).encode()), Create(layout.locks))))
    except NodeExists, NoNode, BadVersion, NotEmpty, ConnectionLost:
        yield Backoff(0)
