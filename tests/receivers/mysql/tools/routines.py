"""Inspects the installed routines."""

from zkfence_receivers._mysql._protected_tables import admin_session
from zkfence_receivers._mysql._upgrade import outdated


def outdated_routines(store):
    with admin_session(store._sessions) as session:
        return outdated(session)
