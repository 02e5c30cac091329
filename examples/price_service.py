"""A FastAPI service that updates a table on behalf of lock holders and rejects stale ones."""

import os
from decimal import Decimal

from fastapi import FastAPI, Request

from zkfence_receivers import PostgresReceiver, ZkfenceError
from zkfence_receivers.endpoints import answer_refusal, caller

app = FastAPI()
app.add_exception_handler(ZkfenceError, answer_refusal)  # stale holders get HTTP 412
store = PostgresReceiver(os.environ["DATABASE_URL"])


@app.post("/prices/{item}")  # not PUT, which proxies may resend
def set_price(item: int, price: Decimal, request: Request) -> None:
    prices = store.claim("prices", caller(request.headers))
    with prices.transaction() as connection:
        connection.execute("UPDATE prices SET price = %s WHERE item = %s", [price, item])
