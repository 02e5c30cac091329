"""Script that uses a receiver and then forks: ``child.py threads|tasks DSN SCHEMA``.

Prints the backend PID of the receiver's connection before the fork, in the child, and in the parent afterwards.
"""

from __future__ import annotations

import asyncio
import os
import sys

from zkfence_receivers import PostgresReceiver, Stamp, aio

KIND, DSN, SCHEMA = sys.argv[1:]
store = PostgresReceiver(DSN, schema=SCHEMA)
store_of_tasks = aio.PostgresReceiver(DSN, schema=SCHEMA)


def answering(token: int) -> int:
    with store.claim("r", Stamp(token, op=1)).transaction() as conn:
        return conn.info.backend_pid


async def answering_tasks(token: int) -> int:
    async with (await store_of_tasks.claim("r", Stamp(token, op=1))).transaction() as conn:
        return conn.info.backend_pid


def tell(token: int) -> None:
    print(asyncio.run(answering_tasks(token)) if KIND == "tasks" else answering(token), flush=True)


async def close() -> None:
    await store_of_tasks.aclose()


tell(7)
child = os.fork()
if not child:
    status = 1
    try:
        tell(8)
        status = 0
    finally:
        os._exit(status)
assert os.waitpid(child, 0)[1] == 0
tell(9)
store.close()
asyncio.run(close())
