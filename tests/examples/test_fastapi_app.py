"""Tests for examples/fastapi_app.py."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
import redis
from fastapi.testclient import TestClient

import zkfence
from examples import fastapi_app
from zkfence_receivers import RedisReceiver, aio
from zkfence_receivers.testing import LocalRedis

from .tools.takeover import break_current_lock


@pytest.fixture
def client(zookeeper: str, redis_server: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("ZKFENCE_ZK", zookeeper)
    monkeypatch.setenv("REDIS_URL", f"redis://{redis_server}")
    with TestClient(fastapi_app.app) as client:
        yield client


def test_patch_merges_with_existing_prices(client: TestClient) -> None:
    client.patch("/prices", json={"tea": 3})
    assert client.patch("/prices", json={"milk": 1}).json() == {"tea": 3, "milk": 1}


def test_busy_lock_returns_409(client: TestClient, zk: zkfence.Client) -> None:
    with zkfence.FencedLock(zk, "prices"):
        for _ in range(3):
            status = client.patch("/prices", json={"tea": 3}).status_code
            if status != 503:  # NoAnswer: ZooKeeper was slow just before the timeout
                break
    assert status == 409


def test_stale_write_returns_503(
    client: TestClient, zk: zkfence.Client, redis_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim = aio.RedisReceiver.claim

    async def claim_and_be_replaced(store: aio.RedisReceiver, resource: str, grant: zkfence.aio.Grant) -> aio.Handle:
        handle = await claim(store, resource, grant)
        await asyncio.to_thread(take_over)
        return handle

    def take_over() -> None:
        break_current_lock(zk, "prices")
        with (
            redis.Redis.from_url(f"redis://{redis_server}") as client,
            RedisReceiver(client) as store,
            zkfence.FencedLock(zk, "prices") as grant,
        ):
            store.claim("prices", grant).write(b'{"tea": 4}')

    monkeypatch.setattr(aio.RedisReceiver, "claim", claim_and_be_replaced)
    assert client.patch("/prices", json={"tea": 3}).status_code == 503
    monkeypatch.undo()


def test_unreachable_redis_returns_503(zookeeper: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZKFENCE_ZK", zookeeper)
    with LocalRedis() as server:
        monkeypatch.setenv("REDIS_URL", f"redis://{server.host}:{server.port}")
        with TestClient(fastapi_app.app) as client:
            assert client.patch("/prices", json={"tea": 3}).status_code == 200
            server.stop()
            assert client.patch("/prices", json={"tea": 3}).status_code == 503
