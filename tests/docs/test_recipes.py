"""Run the function of docs/locks/recipes.md with real schedulers and crashes."""

import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

import zkfence
from zkfence import FencedLock
from zkfence_receivers import PostgresReceiver

from ..tools.pages import blocks, page_path
from ..tools.waiting import eventually

pytestmark = pytest.mark.slow

RECIPES = "\n".join(block.code for block in blocks(page_path("recipes.md")) if "def " in block.code)
# Fires a tick for each line of input. A job with the word "hang" never returns.
SCHEDULER = """
import sys, threading
from zkfence_receivers import PostgresReceiver

def job(tick):
    with open("runs", "a") as runs:
        runs.write(f"{tick.isoformat()}\\n")
    if "hang" in line:
        threading.Event().wait()

with zkfence.connect(sys.argv[1], session_timeout=20) as zk, PostgresReceiver(sys.argv[2]) as store:
    print("ready", flush=True)
    for line in sys.stdin:
        print(run_once(zk, store, "report", datetime.fromisoformat(line.split()[0]), job), flush=True)
"""
TICKS = [(datetime(2027, 1, 1, tzinfo=UTC) + timedelta(hours=hours)).isoformat() for hours in range(10)]


@pytest.fixture
def zk(zookeeper):
    with zkfence.connect(zookeeper, session_timeout=30) as client:
        yield client


@pytest.fixture
def store(postgres):
    with PostgresReceiver(postgres) as receiver:
        receiver.migrate()
        yield receiver


@pytest.fixture
def runs(tmp_path):
    """A function that returns the ticks for which the job has started."""
    (tmp_path / "runs").touch()
    return lambda: (tmp_path / "runs").read_text().split()


@pytest.fixture
def schedulers(zookeeper, postgres, store, tmp_path):
    command = [sys.executable, "-c", RECIPES + SCHEDULER, zookeeper, postgres]
    with ExitStack() as cleanup:
        started = []
        for _ in range(3):
            process = subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            started.append(cleanup.enter_context(process))
            cleanup.callback(process.kill)
        assert [process.stdout.readline() for process in started] == ["ready\n"] * 3
        yield started


@pytest.fixture
def recipes():
    names = {}
    exec(RECIPES, names)
    return names


def fire(scheduler, line):
    print(line, file=scheduler.stdin, flush=True)


def has_run(scheduler):
    return {"True\n": True, "False\n": False}[scheduler.stdout.readline()]


def test_simultaneous_schedulers_run_each_tick_once(schedulers, runs):
    for tick in TICKS:
        for scheduler in schedulers:
            fire(scheduler, tick)
        assert sorted(map(has_run, schedulers)) == [False, False, True]

    assert runs() == TICKS


def test_late_scheduler_skips_completed_and_earlier_ticks(schedulers, runs):
    punctual, late, _ = schedulers
    fire(punctual, TICKS[1])
    assert has_run(punctual)

    for tick in TICKS[0], TICKS[1], "2027-01-01T02:00:00+01:00":  # the last is TICKS[1] in another time zone
        fire(late, tick)
        assert not has_run(late)
    assert runs() == [TICKS[1]]


def test_crash_before_the_write_repeats_the_job_once(schedulers, runs, zk):
    crashing, *others = schedulers
    fire(crashing, f"{TICKS[0]} hang")
    eventually(runs, "the job has started")
    for scheduler in others:
        fire(scheduler, TICKS[0])
    eventually(lambda: len(FencedLock(zk, "report").contenders()) == 3, "the other schedulers wait")
    assert runs() == [TICKS[0]]

    crashing.kill()

    assert sorted(map(has_run, others)) == [False, True]
    assert runs() == [TICKS[0]] * 2


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_async_job_is_rejected_and_its_tick_is_not_stored(zk, store, recipes):
    async def job(tick):
        pass

    tick = datetime.fromisoformat(TICKS[0])
    with pytest.raises(TypeError, match="async"):
        recipes["run_once"](zk, store, "report", tick, job)
    assert recipes["run_once"](zk, store, "report", tick, print)
