"""Fenced update of a PostgreSQL table: read, run a long calculation, and write unless another holder took over."""

import os
from collections.abc import Callable
from decimal import Decimal

import zkfence
from zkfence_receivers import PostgresReceiver, open_receiver

Prices = dict[int, Decimal]


def reprice(zk: zkfence.Client, store: PostgresReceiver, calculate: Callable[[Prices], Prices]) -> None:
    with zkfence.FencedLock(zk, "prices") as grant:
        prices = store.claim("prices", grant)  # earlier holders can no longer write
        with prices.transaction() as connection:
            old = dict(connection.execute("SELECT item, price FROM prices").fetchall())

        new = calculate(old)  # may take minutes; no transaction is open

        with prices.transaction() as connection, connection.cursor() as cursor:
            cursor.executemany("UPDATE prices SET price = %s WHERE item = %s", [(new[item], item) for item in new])


def ten_percent_off(prices: Prices) -> Prices:
    return {item: price * 9 / 10 for item, price in prices.items()}


if __name__ == "__main__":
    with (
        zkfence.exit_on_signals(),
        zkfence.connect() as zk,
        open_receiver(os.environ["DATABASE_URL"], PostgresReceiver) as store,
    ):
        store.migrate()  # creates the marks table if it is missing
        reprice(zk, store, ten_percent_off)
