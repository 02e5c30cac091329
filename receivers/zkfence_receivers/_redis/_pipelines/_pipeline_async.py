"""The asyncio pipeline context manager, which sends its commands as one request on exit."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Self

from ..._receiver import Reply, Request
from ..._receiver_async import turn_of
from ...words import Stamps
from .._keys import AllowedKeys
from ._pipeline import DEFAULT_UNDO_LIMIT, PipelineBase
from ._recorder import Encoder


class Pipeline(PipelineBase):
    """A fenced pipeline for ``async with``. Do not await its commands: they are sent when the block exits."""

    def __init__(
        self,
        perform: Callable[[Request], Awaitable[Reply]],
        stamps: Stamps,
        allowed: AllowedKeys,
        encoder: Encoder,
        undo_limit: int = DEFAULT_UNDO_LIMIT,
    ) -> None:
        super().__init__(stamps, allowed, encoder, undo_limit)
        self._perform = perform

    async def __aenter__(self) -> Self:
        self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._end(failed=kind is not None):
            self._stamps.check()  # check first, because taking the lock could deadlock after a fork
            async with turn_of(self._stamps):
                self._store_results(await self._perform(self._request(self._stamps.take())))

    async def resend(self) -> list[Any]:
        """Retry after `OutcomeUnknown` or a cancellation. Results and errors are those of the blocking pipeline."""
        request = self._previous_request()
        async with turn_of(self._stamps):
            return self._store_results(await self._perform(request))
