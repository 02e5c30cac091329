"""Tests for mutual exclusion and unique, increasing tokens across processes and servers."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from zkfence.testing import LocalEnsemble

pytestmark = pytest.mark.slow

PROCESSES, THREADS = 4, 8
WORKER = Path(__file__).with_name("tools") / "contending_process.py"

Held = tuple[int, float, float]  # token, held from, held until


@contextmanager
def workers(hosts: str, namespace: str) -> Iterator[list[subprocess.Popen[str]]]:
    command = [sys.executable, str(WORKER), hosts, namespace, str(THREADS)]
    started = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(PROCESSES)
    ]
    try:
        for worker in started:
            assert worker.stdout is not None
            assert worker.stdout.readline() == "ready\n"
        yield started
    finally:
        for worker in started:
            worker.communicate(timeout=60)


def run(started: list[subprocess.Popen[str]], times: int) -> list[Held]:
    """Make every worker thread acquire the lock ``times`` times, and return the holds sorted by start time."""
    for worker in started:
        assert worker.stdin is not None
        worker.stdin.write(f"run {times}\n")
        worker.stdin.flush()
    held: list[Held] = []
    for worker in started:
        assert worker.stdout is not None
        held += [tuple(each) for each in json.loads(worker.stdout.readline())]
    assert len(held) == PROCESSES * THREADS * times
    held.sort(key=lambda each: each[1])
    assert all(until <= later for (_, _, until), (_, later, _) in pairwise(held)), "two holders overlapped"
    return held


@pytest.mark.parametrize("times", [5, pytest.param(200, marks=[pytest.mark.long, pytest.mark.timeout(400)])])
def test_tokens_increase_across_processes_and_lock_deletion(
    zkfence_ensemble3: LocalEnsemble, zkfence_namespace: str, times: int
) -> None:
    with workers(zkfence_ensemble3.hosts, zkfence_namespace) as started, zkfence_ensemble3.client() as zk:
        before = run(started, times)
        delete_whole_lock(zk, f"{zkfence_namespace}/locks/a")
        after = run(started, times)
    held = before + after
    tokens = [token for token, _, _ in held]
    assert len(set(tokens)) == len(tokens), "a token was issued twice"
    assert tokens == sorted(tokens), "a later grant has a lower token"
    assert tokens[len(before)] >> 31 == (tokens[0] >> 31) + 1, "the deleted lock came back in the next epoch"


def delete_whole_lock(zk: KazooClient, path: str) -> None:
    zk.sync(path)
    assert all(not zk.get_children(f"{path}/{epoch}") for epoch in zk.get_children(path)), "the lock is idle"
    zk.delete(path, recursive=True)
