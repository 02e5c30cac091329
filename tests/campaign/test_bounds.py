"""Tests for the failover measurements. The time limits are not asserted, because they depend on machine load."""

import pytest

from campaign._bounds_servers import start_servers
from campaign.bounds import measure
from zkfence import NotConnected

pytestmark = pytest.mark.long


def test_every_failover_time_is_measured() -> None:
    bounds = list(measure(tries=1))
    assert len(bounds) == 8
    assert all(bound.seconds for bound in bounds)


def test_pending_acquisition_does_not_block_shutdown() -> None:
    with start_servers(1) as servers:
        (holder,) = servers.holders(1)
        next_grant = servers.next_grant(holder.name)
    assert isinstance(next_grant.exception(), NotConnected)
