"""Each bound is measured; whether it is kept depends on how busy the machine is."""

from __future__ import annotations

import pytest

from campaign._bounds_servers import start_servers
from campaign.bounds import measure
from zkfence import NotConnected

pytestmark = pytest.mark.long


def test_each_bound_is_measured() -> None:
    bounds = list(measure(tries=1))
    assert len(bounds) == 8
    assert all(bound.seconds for bound in bounds)


def test_who_still_waits_for_a_lock_does_not_hold_up_the_end() -> None:
    with start_servers(1) as servers:
        (holder,) = servers.holders(1)
        next_grant = servers.next_grant(holder.name)
    assert isinstance(next_grant.exception(), NotConnected)
