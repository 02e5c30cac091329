"""The public description of a lock holder or waiter."""

from dataclasses import dataclass

from zkfence_receivers._shared._escapes import escaped
from zkfence_receivers.words import Token


@dataclass(frozen=True, slots=True)
class Contender:
    """A holder of a lock, or a waiter. This is a snapshot and may already be out of date."""

    holds: bool
    token: Token | None
    """The current or future token. ``None`` for a semaphore waiter, whose slot is not known yet."""
    holder: str
    """The GUID of the acquisition: ``grant.holder``."""
    mode: str
    """``write``, or ``read`` for a reader."""
    host: str
    pid: int
    info: str
    since: float
    """When the acquisition started, as a Unix timestamp from the contender's clock."""
    session_id: int
    path: str
    """The path of the contender's node. Deleting it revokes the lock or the position in the queue."""
    held_since: float | None = None
    """When the lock was granted, as a Unix timestamp from the holder's clock. ``None`` for a waiter, and until the
    holder publishes it, which takes between one second and a third of the session timeout.
    """

    @property
    def described(self) -> str:
        """A description for use in messages, with control characters escaped."""
        info = f" ({self.info})" if self.info else ""
        # A repair's node has no host or pid.
        who = escaped(f"process {self.pid} on {self.host}{info}" if self.host else self.info)
        return f"{who}, token {self.token.dotted}" if self.token else who
