"""Checks that a driver still has the private names that a feature relies on.

Reading a renamed attribute raises, but assigning or overriding it silently has no effect, which could turn off a
safeguard. The check is made on the connection instead of on import, so features that do not need the name keep working.
"""

from ..words import ReceiverError


def require_names(driver: str, connection: object, *names: str) -> None:
    """Raise `ReceiverError` if ``connection`` lacks any of ``names``. Call this before assigning to them."""
    if missing := [name for name in names if not hasattr(connection, name)]:
        raise ReceiverError(
            "",
            f"zkfence cannot run this request safely with this version of {driver}, which lacks {', '.join(missing)}. "
            f"Upgrade zkfence, or install an earlier version of {driver}",
        )
