"""Tests for using asyncio grants with asyncio receivers."""

import asyncio

import pytest

from zkfence.aio import FencedLock
from zkfence_receivers import MemoryReceiver, StaleToken, Stamp, Token, TokenRegressed, TurnHeld
from zkfence_receivers._receiver_async import turn_of
from zkfence_receivers.aio import in_threads


async def test_claim_read_and_write(lock: FencedLock) -> None:
    store = in_threads(MemoryReceiver())
    async with lock as grant:
        report = await store.claim("report", grant)
        await asyncio.gather(*[report.write(b"%d" % number) for number in range(10)])
        assert await report.read() == b"9"
        mark = await store.mark("report")
        assert mark is not None
        assert (mark.token, mark.holder, mark.op) == (grant.token, grant.holder, 11)
        async with turn_of(grant.stamps("report")):
            with pytest.raises(TurnHeld):
                await report.write(b"within the block")


async def test_stale_claim_of_current_holder_raises_token_regressed(lock: FencedLock, other: FencedLock) -> None:
    store = in_threads(MemoryReceiver())
    async with lock as grant:
        own = grant.stamp("other")
        later = Token(grant.token + 5)
        await store.claim("report", Stamp(later, own.lock, "forged", op=1))
        with pytest.raises(TokenRegressed) as caught:
            await store.claim("report", grant)
        assert f"--above {later.epoch + 1_000_000}.0" in caught.value.command
        assert isinstance(caught.value.__cause__, StaleToken)
    with pytest.raises(StaleToken) as refused:
        await store.claim("report", own)  # a bare stamp has no grant to confirm that the lock is held
    assert type(refused.value) is StaleToken
