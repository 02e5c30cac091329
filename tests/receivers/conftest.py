"""Conformance kit settings for the built-in stores."""

from __future__ import annotations

from zkfence_receivers.conformance import ReceiverConformance

# The test servers keep their data in memory, so even a short run sends enough requests. `make kill-stores` tests more
# crashes.
ReceiverConformance.seconds = 0.2
ReceiverConformance.kills = 2
