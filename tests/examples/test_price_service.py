"""Tests for examples/price_service.py and its client, examples/price_worker.py."""

import psycopg
import pytest
import urllib3

import zkfence
from examples.price_worker import set_price

from ..receivers.http.tools.http_server import serving


def test_price_is_updated_and_stale_request_is_rejected(
    zk: zkfence.Client, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", database)
    from examples import price_service

    with zkfence.FencedLock(zk, "prices") as grant:
        late = grant.stamp("prices").to_headers()
    with price_service.store, serving(price_service.app) as service:
        set_price(zk, service, 7, 90)
        response = urllib3.request("POST", f"{service}/prices/7?price=80", headers=late)
    assert (response.status, response.json()["title"]) == (412, "StaleToken")
    with psycopg.connect(database) as connection:
        assert connection.execute("SELECT price FROM prices").fetchall() == [(90,)]
