"""Crowd: the clients of a gateway, never more than the system lets it have.

A server that has used up its open files answers nobody, and asyncio logs each attempt. Silent clients are enough for
that: one that has vanished with its machine stays connected for hours.
"""

from __future__ import annotations

import asyncio
from resource import RLIM_INFINITY, RLIMIT_NOFILE, getrlimit, setrlimit
from typing import TYPE_CHECKING, Any, Final

import typer

from zkfence_receivers import StoreBusy
from zkfence_receivers._http._gateway import refusal
from zkfence_receivers._http._wire import HEALTH

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

_FILES: Final = 4096  # that the process should be able to open, where the system allows it


def files_allowed() -> int:
    """How many files this process may open, once it has asked for enough."""
    now, most = getrlimit(RLIMIT_NOFILE)
    enough = _FILES if most == RLIM_INFINITY else min(most, _FILES)
    if now == RLIM_INFINITY:
        return enough
    if now < enough:
        setrlimit(RLIMIT_NOFILE, (enough, most))
    return max(now, enough)


class Crowd:
    """Half of the ``files`` that the process may open are for clients, the others for its store.

    Who comes when there is no room takes the place of the one who has been silent for longest. While all have requests
    under way, new ones are refused, but for those that ask for the gateway's health.

    ``at_once``: how many may be accepted before we hear of one.
    """

    def __init__(self, files: int) -> None:
        self.at_once = files // 8
        self._files = files
        self._most = files // 2
        self._told = False
        self._connections: dict[Any, None] = {}  # uvicorn's; the last one to say something is the last one here

    def watched(self, protocol: Any) -> type[asyncio.Protocol]:
        """``protocol``, of which uvicorn makes one for each connection, so that we hear of it."""
        crowd = self

        class Watched(protocol):  # type: ignore[misc]  # which one it is depends on what is installed
            def connection_made(self, transport: asyncio.Transport) -> None:
                super().connection_made(transport)
                crowd._make_room()
                crowd._connections[self] = None

            def data_received(self, data: bytes) -> None:
                if self in crowd._connections:
                    del crowd._connections[self]
                    crowd._connections[self] = None
                super().data_received(data)

            def connection_lost(self, error: Exception | None) -> None:
                crowd._connections.pop(self, None)
                super().connection_lost(error)

        return Watched

    def served(self, application: ASGIApp) -> ASGIApp:
        """``application``, but for what is one too many."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            if len(self._connections) > self._most and scope["path"] != HEALTH:
                busy = StoreBusy("", f"the gateway is at its limit of {self._most} concurrent requests")
                await refusal(busy, Connection="close")(scope, receive, send)
            else:
                await application(scope, receive, send)

        return serve

    def _make_room(self) -> None:
        if len(self._connections) < self._most:
            return
        if not self._told:
            self._told = True
            typer.echo(
                f"{self._most} clients are connected, the maximum for a limit of {self._files} open files "
                "(ulimit -n). New connections now replace idle ones. This message is logged only once",
                err=True,
            )
        for each in list(self._connections):
            if not each.transport.is_closing():
                each.shutdown()  # now, or after the request that is under way
            if each.transport.is_closing():
                del self._connections[each]
                return
