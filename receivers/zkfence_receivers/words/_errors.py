"""The root of every error, and what a receiver may say.

::

    ZkfenceError
    ├── InvalidName            a lock or resource name that cannot be one
    ├── InvalidToken           not a fencing token
    ├── InvalidStamp           not a stamp, or one of a newer format
    ├── TurnHeld               a request within a block of the same grant: it would wait for itself
    ├── zkfence.LockError      the worker's side; drawn in zkfence
    └── ReceiverError
        ├── Refused            the destination said no; nothing was changed
        │   ├── StaleToken     an older holder: a newer one has claimed or written
        │   │   └── LeaseOver        … or not yet, but ZooKeeper says that the lock is over
        │   ├── TokenRegressed not an older holder, and yet a lower token: ZooKeeper has gone back
        │   ├── TokenCollision the same token from another holder
        │   ├── OutOfOrder     a late or re-used request of the same holder
        │   ├── WrongLock      the resource belongs to another lock
        │   │   └── WrongNamespace   … of another ensemble or namespace
        │   ├── ReadOnlyStamp  a reader's stamp on a change
        │   └── Unfenced       data that was there before zkfence
        ├── AlreadyApplied     a duplicate whose reply was too large to keep
        ├── MarkCorrupt        the mark cannot be read; a person has to look
        ├── OutcomeUnknown     the store did not answer; the change may be there
        ├── TransactionEnded   the user's block has ended its transaction by hand
        ├── StoreBusy          somebody else kept the resource locked
        ├── StoreFailed        the store could not do it; nothing was changed
        └── UnsafeStore        the store cannot keep the promise; nothing was sent

None of them derives from an error class that retry helpers commonly retry
(``ConnectionError``, ``OSError``, a driver's operational errors): a refused
request is never worth repeating.
"""

from __future__ import annotations

import inspect
import math
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from importlib import import_module
from typing import TYPE_CHECKING, Final

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Pickles of 0.1.0, of workers that are not upgraded yet, look here for the refusals too."""
        if name.startswith("__"):  # Python asks for __path__ while this module is being imported
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("._refusals", __package__), name)


# When this thread or task last learned that it is a stale holder, in monotonic seconds. An ORM session that has not
# been rolled back since may contain the rejected work.
last_rejection: Final = ContextVar("zkfence_last_rejection", default=-math.inf)


def note_rejection() -> None:
    last_rejection.set(time.monotonic())


class ZkfenceError(Exception):
    """The root of everything that zkfence and its receivers raise on purpose. All of them can be pickled."""

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        if "__init__" in vars(cls) and cls.__module__.startswith(("zkfence.", "zkfence_receivers.")):
            cls.__init__ = _accepting_message(cls.__init__)  # type: ignore[method-assign]

    def __reduce__(self) -> tuple[object, ...]:
        # The default would call the class with the message alone, which breaks process pools.
        return _restore, (type(self), self.args, self.__dict__.copy())


def _accepting_message(init: Callable[..., None]) -> Callable[..., None]:
    """Let ``type(error)(*error.args)`` rebuild an error, as Celery does. Its attributes are ``None`` then."""

    @wraps(init)
    def initialize(self: ZkfenceError, *args: object, **options: object) -> None:
        if options or len(args) != 1 or not isinstance(text := args[0], str):
            init(self, *args, **options)
            return
        with suppress(TypeError, AttributeError):  # the constructor does not take a single string
            init(self, text)
            # A name or path, unlike a complete message, does not end with the advice that the constructor appends.
            if str(self) == text or not text.endswith(str(self)[-30:]):
                return
        self.args = args
        vars(self).update(dict.fromkeys(list(inspect.signature(init).parameters)[1:]))

    return initialize


def _restore(error: type[ZkfenceError], args: tuple[object, ...], attributes: dict[str, object]) -> ZkfenceError:
    # Pickles name this function: it stays where it is.
    restored = error.__new__(error)
    restored.args = args
    restored.__dict__.update(attributes)
    return restored


class InvalidName(ZkfenceError, ValueError):
    """A name of a lock or a resource is empty, too long or not text."""


class InvalidToken(ZkfenceError, ValueError):
    """A value is not a fencing token: an integer from 1 to 2**63-1, or its canonical decimal text."""


class InvalidStamp(ZkfenceError, ValueError):
    """A stamp cannot be read, lacks a field, or has a format version that is newer than this library."""


class ReceiverError(ZkfenceError):
    """The root of what receivers raise. ``resource`` is the resource's name."""

    def __init__(self, resource: str, message: str) -> None:
        super().__init__(message)
        self.resource = resource


class MarkCorrupt(ReceiverError):
    """The mark cannot be understood: nothing is accepted until a person has looked at it. Or it is older than a claim
    that was acknowledged: this holder gets no further. ``reason`` tells which, ``advice`` what to do.
    """

    def __init__(
        self,
        resource: str,
        reason: str,
        advice: str = "Nothing will be accepted; find out who changed it, and restore it to a value at least as high "
        "as the newest token",
    ) -> None:
        super().__init__(resource, f"{resource!r}: the mark cannot be used ({reason}). Nothing was changed. {advice}")
        self.reason = reason
        self.advice = advice


class TransactionEnded(ReceiverError):
    """The user's block has committed or rolled back its transaction by hand, or has tried to: what came after that
    would not be fenced.

    ``committed`` tells whether what it had done until then is in the store. What it did afterwards in a further
    transaction was rolled back, unless it has committed that as well.
    """

    def __init__(self, resource: str, *, committed: bool, message: str | None = None) -> None:
        """``message``: where a store can say it better."""
        if committed:
            what = (
                "a COMMIT, or with a statement that commits unasked, as CREATE and ALTER do in MariaDB and MySQL: what "
                "the block had done until then is committed, with the request's number"
            )
        else:
            what = "a ROLLBACK: nothing of what the block had done until then was kept"
        super().__init__(
            resource,
            message
            or f"{resource!r}: the block has ended its transaction with {what}. What came after it was not "
            "under the mark and was rolled back, unless the block has committed that too. Leave the end of the "
            "transaction to the block; savepoints may be used freely",
        )
        self.committed = committed


class StoreBusy(ReceiverError):
    """The resource stayed locked by another request for the whole time allowed; nothing was changed."""


class StoreFailed(ReceiverError):
    """The store could not be reached or could not carry the request out, and nothing was changed: data and mark are as
    before. The message says why; the driver's error, where there is one, is the ``__cause__``."""


class UnsafeStore(ReceiverError):
    """The store is set up so that the receiver's promise cannot be kept; the message says which setting."""


class UnverifiedStore(UserWarning):
    """A store did not let itself be asked whether it keeps what it acknowledges; the message says what is unknown."""
