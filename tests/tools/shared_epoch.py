"""A helper that simulates losing the race for a new epoch against another client."""

from uuid import uuid4

from zkfence._core._layout import Layout
from zkfence._core._namespace import find_namespace
from zkfence._core._shared_epoch import share_epoch
from zkfence._locks._lock import run_steps
from zkfence._session._session import Session


def lose_race_for_epoch(client, path):
    """Switch the client to a shared epoch for new locks, and return that epoch."""
    session, layout = Session.of(client), Layout(path)
    namespace = run_steps(session, find_namespace, layout, session, lambda: uuid4().hex)
    namespace.shared = None
    run_steps(session, share_epoch, layout, layout.lock(uuid4().hex), namespace)
    return namespace.shared.epoch
