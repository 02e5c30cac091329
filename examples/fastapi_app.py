"""A FastAPI endpoint that updates a document under a lock."""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TypedDict

import redis.asyncio
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import zkfence.aio
from zkfence_receivers import OutcomeUnknown, StaleToken, StoreFailed, aio


class State(TypedDict):
    zk: zkfence.Client
    store: aio.Receiver


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[State]:
    async with (
        zkfence.aio.connect(os.environ["ZKFENCE_ZK"]) as zk,
        redis.asyncio.from_url(os.environ["REDIS_URL"]) as client,
        aio.RedisReceiver(client) as store,
    ):
        yield {"zk": zk, "store": store}


app = FastAPI(lifespan=lifespan)


@app.patch("/prices")
async def change_prices(changes: dict[str, float], request: Request) -> dict[str, float]:
    async with zkfence.aio.FencedLock(request.state.zk, "prices").acquire(timeout=5.0) as grant:
        stored = await request.state.store.claim("prices", grant)
        prices = json.loads(await stored.read() or b"{}") | changes
        await stored.write(json.dumps(prices).encode())
    return prices


@app.exception_handler(zkfence.LockTimeout)
async def busy(*_: object) -> JSONResponse:
    return JSONResponse({"detail": "somebody else is changing the prices: try again"}, 409)


@app.exception_handler(StaleToken)  # another worker has taken over
@app.exception_handler(zkfence.LockLost)
@app.exception_handler(zkfence.NotConnected)  # ZooKeeper is unreachable
@app.exception_handler(zkfence.NoAnswer)
@app.exception_handler(StoreFailed)  # Redis is unreachable
@app.exception_handler(OutcomeUnknown)  # the write may have been applied, but retrying it is safe
async def unavailable(*_: object) -> JSONResponse:
    return JSONResponse({"detail": "the prices could not be changed: try again"}, 503)
