"""Conformance kit settings for the built-in stores."""

import pytest

from zkfence_receivers.conformance import ReceiverConformance

# The test servers keep their data in memory, so even a short run sends enough requests. `make kill-stores` tests more
# crashes.
ReceiverConformance.seconds = 0.2
ReceiverConformance.kills = 2

# The checks that start processes or restart the store.
_SLOW_CHECKS = {
    ReceiverConformance.test_processes_with_tokens_in_any_order_never_get_an_older_one_in,
    ReceiverConformance.test_what_killed_clients_had_been_acknowledged_is_there_and_nothing_is_left_locked,
    ReceiverConformance.test_a_store_that_is_killed_under_load_has_all_that_it_has_acknowledged,
    ReceiverConformance.test_a_token_below_the_mark_is_refused_after_a_restart,
}


def pytest_itemcollected(item):
    if item.function in _SLOW_CHECKS:
        item.add_marker(pytest.mark.slow)
