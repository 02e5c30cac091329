"""Conformance kit settings for the built-in stores."""

from __future__ import annotations

from zkfence_receivers.conformance import ReceiverConformance

# The test servers keep their data in memory, so short runs send enough requests. `make kill-stores` runs more kills.
ReceiverConformance.seconds = 0.2
ReceiverConformance.kills = 2
