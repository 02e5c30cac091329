"""The connection string, as people type it and as kazoo reads it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from .._core._layout import UNUSABLE

_FORM: Final = "expected host:port,host:port/chroot, with IPv6 addresses in brackets"


def read_hosts(hosts: str) -> str:
    """The connection string without what has no meaning in it: ``zk://`` in front, blanks and line ends around its
    parts, commas too many.

    Raises ValueError, or TypeError, for what cannot mean anything. The message has no password.
    """
    if not isinstance(hosts, str):
        raise TypeError(f"hosts must be a string such as 'zk1:2181,zk2:2181', got {type(hosts).__name__}")
    named, slash, chroot = hosts.strip().removeprefix("zk://").partition("/")
    servers = [server.strip() for server in named.split(",") if server.strip()]
    objection = _objection(servers, chroot)
    if not objection:
        return ",".join(servers) + slash + chroot
    if "@" in hosts:  # then any part of it may be one of a password
        raise ValueError(
            'hosts= must not contain credentials: use auth=[("digest", "user:password")], sasl= or ZKFENCE_ZK_AUTH'
        )
    raise ValueError(f"hosts={hosts!r}: {objection}; {_FORM}")


def host_and_port(host: str, port: int) -> str:
    """As the connection string and URLs have them."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _objection(servers: Sequence[str], chroot: str) -> str:
    """What is wrong; empty: nothing."""
    if not servers:
        return "no server is given"
    for server in servers:
        if objection := _objection_to(server):
            return f"{server!r} {objection}"
    if any(part in (".", "..") for part in chroot.split("/")):
        return "the chroot must not contain '.' or '..'"
    return "the chroot contains characters that ZooKeeper does not allow" if UNUSABLE.search(chroot) else ""


def _objection_to(server: str) -> str:
    try:
        place = urlsplit(f"zk://{server}")
        name, port = place.hostname or "", place.port
        name.encode("idna")  # as each lookup does
    except ValueError as error:
        return f"is not a valid address ({error})"
    if not name or "@" in server or place.path or place.query or place.fragment or any(map(str.isspace, server)):
        return "is not a valid address"
    return "has an invalid port" if port == 0 or place.netloc.endswith(":") else ""
