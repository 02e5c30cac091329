"""The interface through which the conformance tests access a store."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, ClassVar, Final

from .. import _receiver as _blocking
from .. import aio
from .._request import Reply
from ..words import Mark, Stamp

AnyReceiver = _blocking.Receiver | aio.Receiver
Opened = AnyReceiver | Coroutine[Any, Any, AnyReceiver]

# The optional hooks, each mapped to the property that cannot be tested without it.
HOOKS: Final[Mapping[str, str]] = {
    "change": "that native transactions and pipelines are fenced like writes",
    "corrupt_mark": "that an unreadable mark blocks all requests",
    "failing": "that a change which fails after admission is not recorded as applied",
    "forget": "that a handle detects when the store has lost its claim",
    "opener": "that clients in separate processes exclude each other, and that a crash leaves no partial change",
    "plant_older_mark": "that marks in older formats can be read",
    "resets": "that a mark is reset only on request, to the exact token and with an audit record",
    "restart": "that marks and data survive kill -9 of the store",
    "set_mark_version": "that a mark in a newer format is rejected",
}


class Harness(ABC):
    """Gives the tests access to one isolated store. See `zkfence_receivers.conformance` for an example.

    Subclasses must implement `open`, `data` and `plant`. The other methods are optional hooks: override those that your
    store supports. The resource names passed to them contain only ASCII letters, digits and dashes.
    """

    lacks: ClassVar[Mapping[str, str]] = {}
    """Inherited hooks that do not work with this store, each mapped to the reason."""

    mark_version: ClassVar[int] = 1
    """The format version of the marks that the receiver writes."""

    @abstractmethod
    def open(self) -> Opened:
        """Return a new, independent receiver for this store, either blocking or asyncio.

        This method may be a coroutine function. Coroutines and asyncio receivers run on an event loop in a dedicated
        thread. A test may open several receivers, and the suite closes them.
        """

    @abstractmethod
    def data(self, resource: str) -> bytes | None:
        """Read the data directly from the store, bypassing the receiver. Return ``None`` if there is none."""

    @abstractmethod
    def plant(self, resource: str, data: bytes) -> None:
        """Write data directly to the store without a mark, bypassing the receiver."""

    def failing(self, resource: str) -> AbstractContextManager[None]:
        """Return a context manager in which a write to ``resource`` fails in the store after it is admitted.

        The resource holds 200,000 bytes and the test writes 300,000. The receiver must raise `StoreFailed` and preserve
        the old data.
        """
        raise NotImplementedError

    def forget(self, resource: str) -> None:
        """Remove the mark and data of ``resource``, as a flush or a restore from an old backup would."""
        raise NotImplementedError

    def restart(self) -> None:
        """Kill the store's server with SIGKILL, restart it, and return when it responds."""
        raise NotImplementedError

    def opener(self) -> Callable[[], Opened]:
        """Return a callable that does the same as `open` in another process.

        It must be picklable: a module-level function or class, or a ``functools.partial`` of one with plain arguments.
        """
        raise NotImplementedError

    def set_mark_version(self, resource: str, version: int) -> None:
        """Change only the format version of the stored mark of ``resource``."""
        raise NotImplementedError

    def plant_older_mark(self, resource: str, mark: Mark) -> None:
        """Store ``mark`` in an older format that the receiver still reads. Repeated calls should cover each format."""
        raise NotImplementedError

    def corrupt_mark(self, resource: str) -> None:
        """Corrupt the stored mark of ``resource``."""
        raise NotImplementedError

    def resets(self, resource: str) -> Sequence[str]:
        """Return the audit records that ``reset_mark`` stored for ``resource``, oldest first."""
        raise NotImplementedError

    def change(self, receiver: AnyReceiver, resource: str, stamp: Stamp, payload: bytes) -> Reply | None:
        """Write ``payload`` to ``resource`` in a native transaction or pipeline of ``receiver``, using ``stamp``.

        Return the reply if the receiver provides one. The same payload and stamp must produce the same request.
        """
        raise NotImplementedError

    def missing(self, hook: str) -> str | None:
        """Return the reason why ``hook`` is unavailable, or ``None`` if it is available."""
        if hook in self.lacks:
            return self.lacks[hook]
        return f"{type(self).__name__} has no {hook}()" if getattr(type(self), hook) is getattr(Harness, hook) else None
