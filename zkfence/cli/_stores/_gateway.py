"""A store behind a gateway."""

from __future__ import annotations

from ._store import Findings, Store


class GatewayStore(Store):
    kind = "gateway"

    def inspect(self) -> Findings:
        """The gateway checks the settings of its store."""
        return Findings(self.url.where, {})
