"""Checks, before a request is sent on an idle connection, whether the server has closed that connection."""

import select
from typing import Any


def is_readable(sock: Any) -> bool:
    """Return whether a socket or file descriptor has pending input or was closed by the peer, without waiting."""
    # poll() is preferred, because the built-in select() rejects high descriptor numbers. eventlet removes poll(), but
    # its own select() has no such limit.
    if not hasattr(select, "poll"):
        return bool(select.select([sock], [], [], 0)[0])
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(0))
