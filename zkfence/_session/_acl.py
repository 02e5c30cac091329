"""ACL validation, permission errors, and the warning about a world-writable namespace."""

import ipaddress
import logging
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from kazoo import exceptions
from kazoo.client import KazooClient
from kazoo.interfaces import IAsyncResult
from kazoo.security import ACL, Permissions

from .._core import _operations as core
from .._core._layout import Layout
from .._errors import AccessDenied
from .._logging import get_logger


def check_acl(acl: Sequence[ACL] | None) -> None:
    """Raise `TypeError` or `ValueError` unless ``acl`` is ``None`` or a non-empty list of ACLs. A malformed ACL
    permanently breaks a plain kazoo client, and an empty list would select the world-writable default.
    """
    if acl is None:
        return
    given: object = acl
    if isinstance(given, ACL) or not (isinstance(given, Sequence) and all(isinstance(each, ACL) for each in given)):
        raise TypeError("acl must be a list of kazoo ACLs, such as [make_digest_acl(…), …]")
    if not acl:
        raise ValueError(
            "acl must not be an empty list, which would make new nodes inaccessible; omit it or add an entry"
        )


@dataclass(frozen=True, slots=True)
class Requirement:
    """The ``permission`` on ``node`` that is required to perform ``action`` on ``path``."""

    action: str
    path: str
    permission: str
    node: str


def requirement_of(operation: object) -> Requirement | None:
    """Return the permission that a protocol operation requires, or ``None`` if it requires none."""
    match operation:
        case core.Get(path) | core.GetAcl(path) | core.Check(path):
            return Requirement("read", path, "READ", path)
        case core.Children(path):
            return Requirement("list", path, "READ", path)
        case core.SetData(path):
            return Requirement("set the data of", path, "WRITE", path)
        case core.Create(path):
            return Requirement("create", path, "CREATE", _parent(path))
        case core.Delete(path):
            return Requirement("delete", path, "DELETE", _parent(path))
    return None


def access_denied(operation: object, error: Exception, chroot: str) -> AccessDenied:
    """Convert a kazoo permission or authentication error to an `AccessDenied` that names the missing permission.

    ``operation`` is the individual operation that was denied, not its enclosing transaction.
    """
    requirement = requirement_of(operation)
    if requirement is None or isinstance(error, exceptions.AuthFailedError | exceptions.SessionClosedRequireSaslError):
        return AccessDenied(
            "ZooKeeper authentication failed: the credentials are wrong, or the servers require another method "
            "(sasl=, auth=). In FIPS mode, ZooKeeper 3.9.6 rejects DIGEST-MD5. See `zkfence docs security`"
        )
    denied = f"ZooKeeper denied the request to {requirement.action} {chroot}{requirement.path}"
    if isinstance(error, exceptions.InvalidACLError):
        return AccessDenied(
            f"{denied}: the servers reject an entry of the ACL (acl= or ZKFENCE_ACL). A sasl: entry needs servers "
            "that have SASL enabled (`zkfence docs security`), and CREATOR_ALL_ACL (auth:) needs a client that has "
            "logged in. Otherwise, check each entry's scheme and ID",
            path=requirement.path,
        )
    node = requirement.node if requirement.node != "/" or not chroot else ""
    return AccessDenied(
        f"{denied}: this client has no {requirement.permission} permission on {chroot}{node}. Use other credentials, "
        "or change the ACL of that node (setAcl). `zkfence docs security` lists the required permissions",
        path=requirement.path,
        permission=requirement.permission,
    )


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


# A separate logger lets users silence this warning. The `warnings` module is not used, because the message is for
# operators and comes from a background thread, where an "error" filter would be useless.
_log: Final = get_logger("zkfence.exposure")

_MODIFY_PERMISSIONS: Final = {
    "write": Permissions.WRITE,
    "create": Permissions.CREATE,
    "delete": Permissions.DELETE,
    "admin": Permissions.ADMIN,
}

_checked: Final[WeakKeyDictionary[KazooClient, set[str]]] = WeakKeyDictionary()
_checked_lock: Final = threading.Lock()


def warn_if_exposed(client: KazooClient, layout: Layout, acl: Sequence[ACL] | None) -> None:
    """Log a warning if the namespace is world-writable, once per client and namespace.

    The check runs in the background and never blocks or raises ZooKeeper errors. It logs at INFO if all servers are on
    loopback, as in tests and tutorials. It is skipped if the caller explicitly passed a world-writable ``acl``.
    """
    if open_permissions(acl or ()):
        return
    with _checked_lock:
        checked = _checked.setdefault(client, set())
        if layout.namespace in checked:
            return
        checked.add(layout.namespace)
    _ExposureCheck(client, layout).start()


class _ExposureCheck:
    """An asynchronous ACL check of the nodes that determine future tokens."""

    def __init__(self, client: KazooClient, layout: Layout) -> None:
        self._client = client
        self._namespace = layout.namespace
        self._pending = [layout.namespace, layout.locks, layout.epoch]
        self._open: dict[str, list[str]] = {}

    def start(self) -> None:
        for path in list(self._pending):
            self._client.get_acls_async(path).rawlink(partial(self._on_response, path))

    def _on_response(self, path: str, response: IAsyncResult) -> None:
        """Record one node's ACL. kazoo calls this from a single thread, in request order."""
        try:
            acls, _ = response.get(block=False)
        except Exception as error:  # permission denied, node deleted or connection lost
            _log.debug("could not read the ACL of %s: %r", path, error)
        else:
            if permissions := open_permissions(acls):
                self._open[path] = permissions
        self._pending.remove(path)
        if self._open and not self._pending:
            self._report()

    def _report(self) -> None:
        _log.log(
            logging.INFO if _is_local(self._client) else logging.WARNING,
            "namespace %s is open to any client that can reach ZooKeeper at %s: world:anyone may %s. Such clients "
            "can forge fencing tokens and acquire or break any lock. Give all workers credentials first, then pass "
            "acl= and change the ACLs of existing nodes (setAcl -R): see `zkfence docs secure-namespace`. "
            "If this is intended, pass acl=OPEN_ACL_UNSAFE",
            self._namespace,
            ",".join(f"{host}:{port}" for host, port in self._client.hosts) + (self._client.chroot or ""),
            "; ".join(f"{', '.join(permissions)} at {path}" for path, permissions in self._open.items()),
        )


def open_permissions(acls: Sequence[ACL]) -> list[str]:
    """Return the permissions other than READ that ``acls`` grant to ``world:anyone``."""
    given = 0
    for acl in acls:
        if (acl.id.scheme, acl.id.id) == ("world", "anyone"):
            given |= acl.perms
    return [name for name, permission in _MODIFY_PERMISSIONS.items() if given & permission]


def _is_local(client: KazooClient) -> bool:
    return all(_is_loopback(host) for host, _ in client.hosts)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
