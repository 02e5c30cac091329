"""Events from locks and receivers. Pass a callback to `listen` to receive them.

This module re-exports `zkfence_receivers.events`.
"""

from zkfence_receivers.events import (
    Event,
    GaveUp,
    Granted,
    LockEvent,
    Lost,
    Released,
    Requested,
    Waiting,
    listen,
)

__all__ = ["Event", "GaveUp", "Granted", "LockEvent", "Lost", "Released", "Requested", "Waiting", "listen"]
