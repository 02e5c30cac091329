"""Blocking adapters for asyncio receivers, so that both kinds run the same tests."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

from .. import aio
from .._receiver import Handle, Receiver
from .._request import Reply, Request
from .._reset import Reset
from ..words import Claimant, Mark, Stamp, Token
from ._harness import AnyReceiver, Opened


class LoopThread:
    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve, name="zkfence-conformance-loop", daemon=True)
        self._thread.start()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_forever()


class BlockingReceiver(Receiver):
    """Runs each call to an asyncio receiver on ``loop``. `close` closes both the receiver and the loop."""

    def __init__(self, receiver: aio.Receiver, loop: LoopThread) -> None:
        self.receiver = receiver
        self._loop = loop

    def close(self) -> None:
        try:
            self._loop.run(self.receiver.aclose())
        finally:
            self._loop.close()

    def claim(self, resource: str, grant: Claimant | Stamp) -> Handle:
        return BlockingHandle(self._loop.run(self.receiver.claim(resource, grant)), self._loop)

    def claim_and_read(self, resource: str, grant: Claimant | Stamp) -> tuple[Handle, bytes | None]:
        handle, data = self._loop.run(self.receiver.claim_and_read(resource, grant))
        return BlockingHandle(handle, self._loop), data

    def adopt(self, resource: str, grant: Claimant | Stamp) -> Handle:
        return BlockingHandle(self._loop.run(self.receiver.adopt(resource, grant)), self._loop)

    def apply_stamped(self, resource: str, payload: bytes | None, stamp: Stamp) -> Reply:
        return self._loop.run(self.receiver.apply_stamped(resource, payload, stamp))

    def reset_mark(self, resource: str, *, expect: Token, to: Token, reason: str) -> Mark:
        return self._loop.run(self.receiver.reset_mark(resource, expect=expect, to=to, reason=reason))

    def mark(self, resource: str) -> Mark | None:
        return self._loop.run(self.receiver.mark(resource))

    def size(self, resource: str) -> int | None:
        return self._loop.run(self.receiver.size(resource))

    def resources(self, prefix: str = "") -> Iterator[str]:
        names = self.receiver.resources(prefix)
        while (name := self._loop.run(_next_name(names))) is not None:
            yield name

    def perform(self, request: Request) -> Reply:
        return self._loop.run(self.receiver.perform(request))

    def put_reset(self, reset: Reset) -> None:
        self._loop.run(self.receiver.put_reset(reset))


class BlockingHandle(Handle):
    def __init__(self, handle: aio.Handle, loop: LoopThread) -> None:
        self._handle = handle
        self._loop = loop
        self.resource = handle.resource

    def read(self) -> bytes | None:
        return self._loop.run(self._handle.read())

    def write(self, data: bytes) -> None:
        self._loop.run(self._handle.write(data))

    def delete(self) -> bool:
        return self._loop.run(self._handle.delete())


async def _next_name(names: AsyncIterator[str]) -> str | None:
    return await anext(names, None)


def open_blocking(open_one: Callable[[], Opened]) -> Receiver:
    """Call ``open_one`` and return a blocking receiver. An asyncio receiver is wrapped and gets a dedicated loop."""
    opened = open_one()
    if isinstance(opened, Receiver):
        return opened
    loop = LoopThread()
    try:
        receiver = loop.run(opened) if inspect.iscoroutine(opened) else opened
    except BaseException:
        loop.close()
        raise
    if isinstance(receiver, aio.Receiver):
        return BlockingReceiver(receiver, loop)
    loop.close()
    raise TypeError(f"Harness.open() must return a Receiver, got {type(receiver).__name__}")


def unwrap(receiver: Receiver) -> AnyReceiver:
    return receiver.receiver if isinstance(receiver, BlockingReceiver) else receiver
