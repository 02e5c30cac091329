"""A reduced conformance run for an additional client of an already tested store."""

import pytest

from zkfence_receivers.conformance import ReceiverConformance
from zkfence_receivers.conformance._checks._bench import Bench


class Variant(ReceiverConformance):
    """Conformance suite with fewer iterations, for a variant that shares its locking with a fully tested receiver.

    The multiprocess tests are marked ``long``, because starting one process takes as long as fifty other tests.
    """

    stops, kills, seeds = 8, 1, range(2)

    @pytest.mark.long
    def test_processes_with_tokens_in_any_order_never_get_an_older_one_in(self, bench: Bench) -> None:
        super().test_processes_with_tokens_in_any_order_never_get_an_older_one_in(bench)

    @pytest.mark.long
    def test_what_killed_clients_had_been_acknowledged_is_there_and_nothing_is_left_locked(self, bench: Bench) -> None:
        super().test_what_killed_clients_had_been_acknowledged_is_there_and_nothing_is_left_locked(bench)
