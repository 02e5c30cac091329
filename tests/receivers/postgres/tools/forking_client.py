"""Script that uses a receiver and then forks: ``forking_client.py threads|tasks DSN SCHEMA``.

Prints the backend PID of the receiver's connection before the fork, in the child, and in the parent afterwards.
"""

import asyncio
import os
import sys

from zkfence_receivers import PostgresReceiver, Stamp, aio

KIND, DSN, SCHEMA = sys.argv[1:]
store = PostgresReceiver(DSN, schema=SCHEMA)
async_store = aio.PostgresReceiver(DSN, schema=SCHEMA)


def backend_pid(token: int) -> int:
    with store.claim("r", Stamp(token, op=1)).transaction() as conn:
        return conn.info.backend_pid


async def async_backend_pid(token: int) -> int:
    async with (await async_store.claim("r", Stamp(token, op=1))).transaction() as conn:
        return conn.info.backend_pid


def print_backend_pid(token: int) -> None:
    print(asyncio.run(async_backend_pid(token)) if KIND == "tasks" else backend_pid(token), flush=True)


async def close() -> None:
    await async_store.aclose()


print_backend_pid(7)
child = os.fork()
if not child:
    status = 1
    try:
        print_backend_pid(8)
        status = 0
    finally:
        os._exit(status)
assert os.waitpid(child, 0)[1] == 0
print_backend_pid(9)
store.close()
asyncio.run(close())
