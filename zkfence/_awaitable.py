"""`Pending`, a coroutine that can be either awaited or used in ``async with``."""

from collections.abc import Awaitable, Coroutine, Generator
from types import TracebackType
from typing import Any, Protocol


class ExitFunction[C](Protocol):
    def __call__(
        self, result: C, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> Awaitable[object]: ...


class Pending[T](Coroutine[Any, Any, T]):
    """A coroutine whose result can be entered directly: ``async with lock.acquire(timeout=5.0) as grant``."""

    __slots__ = ("__name__", "__qualname__", "_coroutine", "_exit", "_result")

    def __init__(self, coroutine: Coroutine[Any, Any, T], leave: ExitFunction[T]) -> None:
        self.__name__ = getattr(coroutine, "__name__", type(self).__name__)  # used in the repr of an asyncio task
        self.__qualname__ = getattr(coroutine, "__qualname__", self.__name__)
        self._coroutine = coroutine
        self._exit = leave
        self._result: T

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
