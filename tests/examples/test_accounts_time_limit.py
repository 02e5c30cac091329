"""The time limit of examples/accounts/worker.py, in the kinds of process from which users call its run()."""

import os
import subprocess
import sys

import pytest

from ..tools.pages import ROOT
from ..tools.programs import Program
from ..tools.waiting import TIMEOUT

EXAMPLE = ROOT / "examples" / "accounts"
TASKS = """
import celery, celery.signals, worker, zkfence, zkfence_receivers

app = celery.Celery(broker="memory://")
celery.signals.worker_ready.connect(lambda **_: credit.delay(), weak=False)

@app.task(acks_late=True, reject_on_worker_lost=True)
def credit():
    with zkfence.connect() as zk, zkfence_receivers.FileReceiver("store") as store:
        print("balances", [worker.run(zk, store, job, "ann", 5) for job in "aab"])
"""
PROGRAM = """
import ctypes, logging, threading, time, worker, zkfence

def run(account, job, limit):
    worker.TIME_LIMIT, worker.credit = limit, lambda *_: job()
    worker.run(zk, None, account, account, 1)

def finish_job_in_another_thread():
    thread = threading.Thread(target=run, args=["other", lambda: None, 600])
    thread.start()
    thread.join()

def block_logging():
    handler = logging.Handler()
    handler.emit = lambda _: hang()
    logging.root.addHandler(handler)

hang = threading.Event().wait
zk = zkfence.connect()
"""
STUCK_JOBS = {
    "beside another job": "finish_job_in_another_thread(), hang()",
    "blocked log handler": "block_logging(), hang()",
    "both": "finish_job_in_another_thread(), block_logging(), hang()",
    "holding the GIL": "ctypes.PyDLL(None).sleep(600)",
}


@pytest.fixture
def environment(zookeeper):
    return {"ZKFENCE_ZK": zookeeper, "ZKFENCE_SESSION_TIMEOUT": "30s", "PYTHONPATH": f"{EXAMPLE}:{EXAMPLE}/files"}


def run_program(code, environment):
    command = [sys.executable, "-c", PROGRAM + code]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=TIMEOUT)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_worker_runs_in_a_celery_task(environment, tmp_path, pool):
    (tmp_path / "tasks.py").write_text(TASKS)
    command = f"-m celery -A tasks worker --pool={pool} --concurrency=1"
    with Program(command.split(), tmp_path, environment, tmp_path / "log") as celery:
        celery.wait_for(r"\[5, 5, 10\]")


@pytest.mark.parametrize("job", STUCK_JOBS.values(), ids=STUCK_JOBS)
def test_stuck_job_ends_the_process(environment, job):
    done = run_program(f"run('stuck', lambda: ({job}), 2)", environment)
    assert done.returncode == 1, done.stderr
    assert "most recent call last" not in done.stderr  # an exception would exit with 1 too


def test_time_limit_ends_with_its_attempt(environment):
    done = run_program("worker.TIME_LIMIT = 3\nwith worker.time_limit('a'): pass\ntime.sleep(5)", environment)
    assert done.returncode == 0, done.stderr
