"""Command-line support for a store behind an HTTP gateway."""

from __future__ import annotations

from ._store import StoreAdapter, StoreReport


class GatewayStore(StoreAdapter):
    kind = "gateway"

    def inspect(self) -> StoreReport:
        """Return an empty report, because the gateway checks its store's settings itself."""
        return StoreReport(self.url.where, {})
