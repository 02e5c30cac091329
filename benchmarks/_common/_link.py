"""A loopback TCP proxy that adds latency, so that the number of round trips dominates the measured time."""

import asyncio
import selectors
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial

type Delay = Callable[[], float]  # returns seconds


def slow_link(port: int, round_trip: float) -> AbstractContextManager[str]:
    """Yield the address of a proxy to ``port`` that adds ``round_trip`` seconds to each round trip."""
    return adjustable_link(port, lambda: round_trip)


@contextmanager
def adjustable_link(port: int, round_trip: Delay) -> Iterator[str]:
    """Like `slow_link`, with a delay that may change while no data is in flight."""
    # epoll would round each delay up to a whole millisecond.
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        loop = runner.get_loop()
        with closing(
            runner.run(asyncio.start_server(partial(_connect, port, lambda: round_trip() / 2), "127.0.0.1", 0))
        ) as server:
            thread = threading.Thread(target=loop.run_forever, daemon=True)
            thread.start()
            try:
                yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()


async def _connect(port: int, delay: Delay, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(asyncio.CancelledError):  # asyncio logs a cancelled handler as an error
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(_forward(reader, server_writer, delay), _forward(server_reader, writer, delay))


async def _forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter, delay: Delay) -> None:
    with closing(sink), suppress(ConnectionError):
        while data := await source.read(2**16):
            asyncio.get_running_loop().call_later(delay(), sink.write, data)
        await asyncio.sleep(delay())
