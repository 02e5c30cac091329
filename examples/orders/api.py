import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import zkfence.aio
from metrics import start_metrics
from models import DATABASE_URL, Item, Order, url_for
from zkfence_receivers import Outbox, aio

engine = create_async_engine(url_for("asyncpg"), pool_pre_ping=True)
store = aio.open_receiver(DATABASE_URL, aio.PostgresReceiver)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    stop_metrics = start_metrics()
    async with zkfence.aio.connect() as app.state.zk, store:
        yield
    await engine.dispose()
    stop_metrics()


app = FastAPI(lifespan=lifespan)


@asynccontextmanager
async def fenced(name: str) -> AsyncIterator[AsyncSession]:
    lock = zkfence.aio.FencedLock(app.state.zk, name, temporary=True)
    try:
        async with (
            lock.acquire(timeout=30) as grant,
            AsyncSession(engine) as session,
            store.transaction(name, grant, session),
        ):
            yield session
    except Exception as error:
        if not zkfence.can_retry(error, idempotent=True):  # as both endpoints are
            raise
        logging.warning("unavailable: %r", error)
        raise HTTPException(503, headers={"Retry-After": "1"}) from error


@app.put("/orders/{order_id}/items/{item_id}", status_code=204)
async def add_item(order_id: int, item_id: int, cents: int) -> None:
    async with fenced(f"order-{order_id}") as session:
        if await session.get(Item, (order_id, item_id)):
            return  # a repeated request
        order = await session.get(Order, order_id)
        if order is None:
            session.add(order := Order(id=order_id, state="open", cents=0))
        if order.state != "open":
            raise HTTPException(409, f"the order is {order.state}")
        order.cents += cents
        await session.flush()  # the order must exist before its item
        session.add(Item(order_id=order_id, id=item_id, cents=cents))


@app.post("/orders/{order_id}/checkout", status_code=202)
async def check_out(order_id: int) -> str:
    name = f"order-{order_id}"
    async with fenced(name) as session:
        order = await session.get(Order, order_id)
        if order is None:
            raise HTTPException(404)
        if order.state == "open":
            order.state = "paying"
            body = json.dumps({"order": order_id, "state": order.state})
            await Outbox(store).add(session, name, body.encode())
        return order.state
