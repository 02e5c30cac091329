"""Tests for examples/own_table.py."""

import psycopg
import pytest

import zkfence
from examples.own_table import Prices, reprice, ten_percent_off
from zkfence_receivers import PostgresReceiver, StaleToken

from .tools.takeover import break_current_lock


def test_replaced_holder_cannot_update_prices(zk: zkfence.Client, other_zk: zkfence.Client, database: str) -> None:
    def lose_lock(prices: Prices) -> Prices:
        break_current_lock(other_zk, "prices")
        reprice(other_zk, store, ten_percent_off)
        return prices

    with PostgresReceiver(database) as store, pytest.raises((zkfence.LockLost, StaleToken)):
        reprice(zk, store, lose_lock)
    with psycopg.connect(database) as connection:
        assert connection.execute("SELECT price FROM prices").fetchall() == [(90,)]
