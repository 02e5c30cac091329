"""Baseline lock that sends only the minimum requests over a raw socket. It has no tokens or fault tolerance."""

from ._wire import Connection


class RawLock:
    """A minimal lock that needs two round trips per cycle and one per handoff.

    If ``is_contended`` is false, the lock does not wait for other holders.
    """

    def __init__(self, connection: Connection, name: str, *, is_new: bool, is_contended: bool) -> None:
        self._connection = connection
        self._parent = f"/bench-raw-{name}".encode()
        self._is_new = is_new
        self._is_contended = is_contended
        self._own = b""

    def __enter__(self) -> None:
        self._own = self._connection.enqueue(self._parent, create_parent=self._is_new)
        self._is_new = False
        if self._is_contended:
            self._connection.await_deletion(b"%s%010d" % (self._own[:-10], int(self._own[-10:]) - 1))

    def __exit__(self, *exception: object) -> None:
        self._connection.delete(self._own)
