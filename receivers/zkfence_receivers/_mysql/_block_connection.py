"""The connection object of one ``transaction()`` block, which stops working when the block ends."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Self

from .._sql._after_commit import used_after_block

# Driver methods that send nothing to the server, and therefore need no check that the block is still open.
_LOCAL: Final = frozenset({"escape", "literal", "fileno", "thread_id"})
# Methods that clean-up code may call after the block has ended. Instead of raising, they then return the value given
# here, without calling the driver. next_result() is included because a mysqlclient cursor that is being closed calls it
# until it returns -1 (no more results).
_CLEANUP: Final = {"close": None, "commit": None, "rollback": None, "next_result": -1}


class BlockConnection:
    """A proxy for the driver's connection that rejects calls once its ``transaction()`` block has ended.

    The real connection returns to the pool after the block. If user code held it directly, a thread that outlives the
    block could write into the transaction of the next block that borrows it. The proxy passes ``isinstance`` checks for
    the driver's connection class.
    """

    def __init__(self, connection: Any, traced: Any) -> None:
        vars(self).update(_driver=connection, _traced=traced, _calling=threading.RLock(), _ended=False)

    def _end(self) -> None:
        """Reject further calls, and wait for a call that another thread has in flight."""
        vars(self).update(_ended=True, open=False)
        with self._calling:
            pass

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        cursor = self._call("cursor", self._traced.cursor, *arguments, **options)
        cursor.connection = self
        return cursor

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._driver)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._driver, name)
        is_call = callable(found) and name not in _LOCAL and not isinstance(found, type)
        return partial(self._call, name, found) if is_call else found

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._driver, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._driver, name)

    def _call(self, name: str, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        with self._calling:
            if not self._ended:
                return method(*arguments, **options)
        if name not in _CLEANUP:
            raise used_after_block()
        return _CLEANUP[name]
