"""Command-line support for a store behind an HTTP gateway."""

from __future__ import annotations

from ._store import Findings, Store


class GatewayStore(Store):
    kind = "gateway"

    def inspect(self) -> Findings:
        """Return an empty report, because the gateway checks its store's settings itself."""
        return Findings(self.url.where, {})
