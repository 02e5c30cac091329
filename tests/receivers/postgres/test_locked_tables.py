"""While maintenance locks one of zkfence's tables, a claim waits for lock_timeout, and not for the maintenance."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence_receivers import StoreBusy
from zkfence_receivers.conformance import Grant

from .tools.bench import long_timeouts
from .tools.clients import done, each_client, entered, opened


async def claim(store, resource, token):
    await done(store.claim(resource, Grant(token)))


async def block(store, resource, token):
    async with entered(store.transaction(resource, Grant(token))):
        pass


@pytest.mark.parametrize("maintenance", ["LOCK {}.marks", *slow("LOCK {}.marks IN SHARE MODE", "LOCK {}.data")])
@pytest.mark.parametrize(
    ("request_", "earlier"), [(claim, 0), (block, 8), pytest.param(block, 0, marks=pytest.mark.slow)]
)
@each_client("conninfo")
async def test_claim_gives_up(bench, kind, request_, earlier, maintenance):
    """After eight earlier blocks, the statement is prepared, and is sent in another way."""
    async with opened(bench, kind, lock_timeout=0.1, idle_timeout=0.05) as store:
        with long_timeouts(store):
            for token in range(1, earlier + 1):
                await request_(store, "other", token)
        with bench.server.connect() as admin:
            admin.execute(bench.qualify(maintenance))
            with pytest.raises(StoreBusy):
                await request_(store, "r", 9)
        with long_timeouts(store):
            await request_(store, "r", 1)
    assert bench.sql("SELECT token FROM {}.marks WHERE resource = 'r'") == [(1,)]


def test_claim_outlasts_maintenance_that_is_shorter_than_lock_timeout(bench):
    """The claim interrupts its wait after half a second to look for a stalled holder, and must then keep waiting."""
    store = bench.open(lock_timeout=60.5, idle_timeout=60)
    reading = (
        "SELECT 1 FROM pg_locks WHERE relation = '{}.marks'::regclass AND mode = 'AccessShareLock' AND NOT granted"
    )
    with ThreadPoolExecutor() as pool, bench.server.connect() as admin:
        admin.execute(bench.qualify("LOCK {}.marks"))
        claimed = pool.submit(store.claim, "r", Grant(1))
        eventually(lambda: bench.sql(f"{reading} AND waitstart < now() - interval '0.4 s'"), "the claim keeps waiting")
    claimed.result().write(b"new")
    assert store.size("r") == 3
