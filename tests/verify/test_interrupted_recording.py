"""A signal handler can raise anywhere in the recorder. The history must stay readable and show no false violation."""

import asyncio
import gc
import sys
from contextlib import contextmanager, suppress
from itertools import count

import pytest

import zkfence
from zkfence.verify import Recorder, check, read_history
from zkfence_receivers import MemoryReceiver, Stamp, Token, aio


@contextmanager
def interrupted(point):
    """Raise SystemExit at the recorder's given point, and yield a list that is not empty once that has happened.

    Python runs signal handlers when a function starts and when a built-in one returns, so those are the points.
    """
    points, raised = count(), []

    def profile(frame, event, argument):
        if event == "c_return" and argument.__name__ == "__enter__":
            return  # Python runs no handler between `__enter__` and the block
        is_point = event in ("call", "c_return") and frame.f_globals["__name__"].startswith("zkfence.verify")
        if is_point and next(points) == point:
            raised.append(frame.f_code.co_qualname)
            raise SystemExit(143)

    sys.setprofile(profile)
    try:
        with suppress(SystemExit, ValueError):  # the recorder may reject the next append, if it forgot the last read
            yield raised
    finally:
        sys.setprofile(None)


def blocking_job(zk, name, recorder, receiver):
    with recorder.lock(zkfence.FencedLock(zk, name)) as grant:
        log = recorder.receiver(receiver, appending=True).claim("log", grant)
        lines = log.read() or b""
        try:
            grant.check()
            log.write(lines := lines + b"%d started\n" % grant.token)
        finally:
            log.write(lines + b"%d stopped\n" % grant.token)


def asyncio_job(zk, name, recorder, receiver):
    async def job():
        async with await recorder.lock(zkfence.aio.FencedLock(zk, name)).try_acquire() as grant:
            log = await recorder.receiver(aio.in_threads(receiver), appending=True).claim("log", grant)
            await log.write((await log.read() or b"") + b"%d\n" % grant.token)

    asyncio.run(job())


def test_interrupted_request_has_at_most_one_outcome(tmp_path):
    for point in count():
        with Recorder(tmp_path) as recorder:
            store = recorder.receiver(MemoryReceiver())
            with interrupted(point) as raised:
                store.apply_stamped("r", b"1", Stamp(Token(7), "ns/a", "guid", op=1))
        if not raised:
            break
    assert {each.outcome for each in read_history(tmp_path).operations} == {"ok", "info"}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the interrupt can drop a grant
@pytest.mark.parametrize("job", [blocking_job, asyncio_job])
def test_history_is_valid_wherever_the_recorder_is_interrupted(zkfence_ensemble, zkfence_namespace, tmp_path, job):
    with zkfence.connect(zkfence_ensemble.hosts, namespace=zkfence_namespace) as zk:
        for point in count():
            name, receiver = f"job-{point}", MemoryReceiver()
            with Recorder(tmp_path / name) as recorder:
                job(zk, name, recorder, receiver)
                with interrupted(point) as raised:
                    job(zk, name, recorder, receiver)
                if not zkfence.FencedLock(zk, name).contenders():  # a dropped grant stays held until the client closes
                    job(zk, name, recorder, receiver)
            assert check(read_history(tmp_path / name)).violations == [], raised
            if not raised:
                break
    assert point > 50
    gc.collect()
