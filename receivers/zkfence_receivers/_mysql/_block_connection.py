"""The connection object of one ``transaction()`` block, which stops working when the block ends."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Self

from .._sql._after_commit import used_after_block

_LOCAL: Final = frozenset({"escape", "literal", "fileno", "thread_id"})  # these send nothing
# The methods that still succeed after the block, and what they return then. They send nothing. When a mysqlclient
# cursor closes, it calls next_result() until that returns -1.
_CLEANUP: Final = {"close": None, "commit": None, "rollback": None, "next_result": -1}


class BlockConnection:
    """Stands in for a driver's connection, also in ``isinstance``. Without it, a thread that outlives its block would
    write into the transaction of whichever block reuses the connection.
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
