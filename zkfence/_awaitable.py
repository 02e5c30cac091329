"""Support for using locks in ``with`` and ``async with`` statements.

`Pending` is a coroutine that can be either awaited or used in ``async with``. `BLOCKING_ONLY` and `ASYNC_ONLY` raise a
helpful error if an object is used with the wrong one of the two statements.
"""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine, Generator
from types import TracebackType
from typing import Any, Final, Generic, NoReturn, Protocol, TypeVar

T = TypeVar("T")
C = TypeVar("C", contravariant=True)


class _WrongStatement(TypeError, AttributeError):
    """The error for ``with`` on an asyncio object, or ``async with`` on a blocking one.

    It is a TypeError, which Python itself raises for an object that does not support the statement. It is also an
    AttributeError, because `_Unsupported` raises it during an attribute lookup: a check such as ``hasattr(lock,
    "__aenter__")`` must return false, and ``hasattr`` propagates every other exception.
    """


class _Unsupported:
    """Takes the place of ``__enter__`` or ``__aenter__``, and raises when a ``with`` statement looks it up.

    Python 3.14 and later look up the exit method first, and give their own hint when it is missing. That method must
    stay undefined, because ``isinstance`` would otherwise report that the object supports both statements.
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise _WrongStatement(f"this {owner.__name__} {self._advice}")


BLOCKING_ONLY: Final = _Unsupported("is blocking: use `with`, or a lock from zkfence.aio for `async with`")
ASYNC_ONLY: Final = _Unsupported("is from zkfence.aio: use `async with`, or its blocking counterpart in zkfence")


class ExitFunction(Protocol[C]):
    def __call__(
        self, result: C, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> Awaitable[object]: ...


class Pending(Coroutine[Any, Any, T], Generic[T]):
    """A coroutine whose result can be entered directly: ``async with lock.acquire(timeout=5.0) as grant``."""

    __slots__ = ("__name__", "__qualname__", "_coroutine", "_exit", "_result")

    def __init__(self, coroutine: Coroutine[Any, Any, T], leave: ExitFunction[T]) -> None:
        self.__name__ = getattr(coroutine, "__name__", type(self).__name__)  # used in the repr of an asyncio task
        self.__qualname__ = getattr(coroutine, "__qualname__", self.__name__)
        self._coroutine = coroutine
        self._exit = leave
        self._result: T

    __enter__ = ASYNC_ONLY

    async def __aenter__(self) -> T:
        self._result = await self._coroutine
        return self._result

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit(self._result, kind, error, trace)

    # The coroutine protocol, required by asyncio.create_task and TaskGroup.

    def __await__(self) -> Generator[Any, Any, T]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()
