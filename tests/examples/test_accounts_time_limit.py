"""The two time limits of examples/accounts/worker.py: one frees the lock, and the other ends a hung process."""

import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

import zkfence

from ..tools.pages import ROOT
from ..tools.waiting import TIMEOUT, eventually

EXAMPLE = ROOT / "examples" / "accounts"


@pytest.fixture
def start_worker(zookeeper, tmp_path):
    def start_worker(old, new, slow_work="pass"):
        for source, before, after in (
            ("worker.py", old, new),
            ("files/job.py", "  # do slow work here", f"; import ctypes, os, sys, time; {slow_work}"),
        ):
            copy = tmp_path / shutil.copy(EXAMPLE / source, tmp_path)
            assert before in copy.read_text()
            copy.write_text(copy.read_text().replace(before, after))
        settings = {"ZKFENCE_ZK": zookeeper, "ZKFENCE_SESSION_TIMEOUT": "30s", "STORE_URL": "file:store"}
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        worker = subprocess.Popen([sys.executable, "worker.py"], cwd=tmp_path, env=os.environ | settings, **pipes)
        cleanup.enter_context(worker)
        cleanup.callback(worker.kill)
        worker.stdin.write(b"a ann 5\n")
        worker.stdin.flush()
        return worker

    with ExitStack() as cleanup:
        yield start_worker


def test_hung_job_loses_its_lock_and_starts_again_when_it_continues(start_worker, zk, tmp_path):
    hang_once = "os.path.exists('hung') or (os.mkdir('hung'), sys.stdin.readline())"
    worker = start_worker('max_hold="2m"', 'max_hold="3s"', hang_once)
    eventually((tmp_path / "hung").exists, "the job hangs")

    zkfence.FencedLock(zk, "account-ann").acquire(timeout=TIMEOUT).release()

    output, log = worker.communicate(b"\n", TIMEOUT)
    assert output == b"done a 5\n", log
    assert b"job a will retry: LockLost" in log


@pytest.mark.parametrize("hang", ["time.sleep(600)", "ctypes.PyDLL(None).sleep(600)"], ids=["waits", "holds the GIL"])
def test_hung_job_ends_the_process(start_worker, hang):
    worker = start_worker("later(600", "later(2", hang)
    output, log = worker.communicate(timeout=TIMEOUT)
    assert (output, worker.returncode) == (b"", 1)
    assert b"most recent call first" in log  # an exception would exit with 1 too


def test_time_limit_ends_with_its_job(start_worker):
    worker = start_worker("later(600", "later(3")
    assert worker.stdout.readline() == b"done a 5\n"
    time.sleep(4)
    assert (worker.communicate(timeout=TIMEOUT), worker.returncode) == ((b"", b""), 0)
