"""Passes the backlogs of outboxes from their relays to the gauges, which are in the other package."""

from typing import Final

from ._fork import after_fork

readers: Final[set[object]] = set()  # outbox relays skip reading their backlog if this is empty
# For each leading relay: the name of its lock, the time.monotonic() at which the reading expires, and the gauges.
backlogs: Final[dict[object, tuple[str, float, dict[str, float]]]] = {}

after_fork(backlogs.clear)
