"""Tests that run the current version and an older version against the same ZooKeeper server."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE

import pytest

import zkfence
from tests.tools.shared_epoch import lose_race_for_epoch
from tests.tools.waiting import eventually
from zkfence import FencedLock, Token
from zkfence._core import _shared_epoch

from .tools.baselines import LAST_RELEASE, environment_for

ZKFENCE = [sys.executable, "-P", "-c", "import sys; from zkfence.cli import main; sys.exit(main())"]
WORKER = """
import os, sys, zkfence
assert zkfence.__file__.startswith(os.getcwd())
with zkfence.connect(sys.argv[1], session_timeout=30) as zk:
    for line in sys.stdin:
        action, *arguments = line.split()
        if action == "acquire":
            grant = zkfence.FencedLock(zk, arguments[1], namespace=arguments[0]).acquire(timeout=60)
        else:
            grant = getattr(grant, action)() or grant
        print(int(grant.token), flush=True)
"""


class Release:
    def __init__(self, name, sources, hosts):
        self.name, self._hosts = name, hosts
        environment = environment_for(sources)
        self.zkfence = ["env", f"PYTHONPATH={environment['PYTHONPATH']}", *ZKFENCE]
        self.worker = subprocess.Popen(
            [sys.executable, "-c", WORKER, hosts], stdin=PIPE, stdout=PIPE, cwd=sources, env=environment, text=True
        )

    def do(self, *words):
        print(*words, file=self.worker.stdin, flush=True)
        return Token(int(self.worker.stdout.readline()))

    def token(self, namespace, name):
        self.do("acquire", namespace, name)
        return self.do("release")

    def command(self, namespace, *words):
        subprocess.run([*self.zkfence, *words, "--zk", self._hosts, "--namespace", namespace], check=True, timeout=120)


# The first two know fewer of the protocol's steps, such as temporary locks, and must still not repeat a token.
@pytest.fixture(scope="module", params=["0.1.0", "0.2.0", LAST_RELEASE])
def old(request, old_sources, zkfence_ensemble):
    release = Release(request.param, old_sources(request.param), zkfence_ensemble.hosts)
    with release.worker:
        yield release


@pytest.fixture
def zk(zkfence_ensemble):
    with zkfence.connect(zkfence_ensemble.hosts, session_timeout=30) as client:
        yield client


@pytest.fixture
def lock(zk, zkfence_namespace):
    return FencedLock(zk, "a", namespace=zkfence_namespace)


def token_of(lock):
    with lock.acquire(timeout=60) as grant:
        return grant.token


def test_tokens_increase_across_lock_deletions(old, zk, lock, zkfence_namespace):
    tokens = []
    for users in ("new old", "old new", "new", "new", "share new", "old", "share old", "new"):
        for user in users.split():
            if user == "share" or not tokens:
                lose_race_for_epoch(zk, zkfence_namespace)
            if user != "share":
                tokens.append(token_of(lock) if user == "new" else old.token(zkfence_namespace, "a"))
        zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    assert tokens == sorted(set(tokens))


def test_tokens_increase_when_old_worker_shares_temporary_lock(old, zk, zkfence_namespace):
    tokens = []
    with ThreadPoolExecutor() as pool:
        for _ in range(2):
            lock = FencedLock(zk, "a", namespace=zkfence_namespace, temporary=True)
            with lock as grant:
                waiter = pool.submit(old.token, zkfence_namespace, "a")
                eventually(lambda lock=lock: len(lock.contenders()) == 2, "the old worker waits")
            tokens += [grant.token, waiter.result()]
            eventually(lambda: not zk.exists(f"{zkfence_namespace}/locks/a"), "the lock is removed")
    tokens.append(old.token(zkfence_namespace, "a"))
    assert tokens == sorted(set(tokens))


def test_tokens_increase_after_old_version_deletes_idle_lock(old, zk, lock, zkfence_namespace):
    if old.name == "0.1.0":
        pytest.skip("this release has no tidy")
    lose_race_for_epoch(zk, zkfence_namespace)
    before = token_of(lock)
    old.token(zkfence_namespace, "later")  # tidy needs a newer lock to determine when "a" was last used
    old.command(zkfence_namespace, "locks", "tidy", "--idle", "0s", "--yes")
    assert not zk.exists(f"{zkfence_namespace}/locks/a")
    assert token_of(lock) > before


@pytest.mark.parametrize("who", ["worker", "worker during a reopening", "repair"])
def test_old_version_acquires_partially_created_lock(old, zk, lock, zkfence_namespace, monkeypatch, who):
    earlier, opening = [], _shared_epoch.create_with_first_contender

    def delayed(*arguments):
        if who != "repair":
            earlier.append(old.token(zkfence_namespace, "a"))
        else:
            old.command(zkfence_namespace, "epoch", "raise", "--above", "50.7", "--yes")
            earlier.append(Token.of(50, 7))
        return opening(*arguments)

    if who == "worker during a reopening":
        zk.delete(f"{zkfence_namespace}/locks/a/{token_of(lock).epoch}")
    lose_race_for_epoch(zk, zkfence_namespace)
    monkeypatch.setattr(_shared_epoch, "create_with_first_contender", delayed)
    assert token_of(lock) > max(earlier)


def test_downgrade_by_old_version_does_not_unblock_waiting_writer(old, zk, lock, zkfence_namespace):
    if old.name == "0.1.0":
        pytest.skip("this release has no downgrade")
    held = old.do("acquire", zkfence_namespace, "a")
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(token_of, lock)
        eventually(lambda: any("/x-0000000000" in path for path in list(zk._data_watchers)), "it waits for the writer")
        old.do("downgrade")
        eventually(lambda: any("/r-0000000000" in path for path in list(zk._data_watchers)), "it waits for the reader")
        assert not waiter.done()
        old.do("release")
        assert waiter.result() > held


@pytest.mark.parametrize("old", [LAST_RELEASE], indirect=True)
def test_current_cli_works_inside_run_command_of_last_release(
    old, zkfence_ensemble, zkfence_namespace, tmp_path, monkeypatch
):
    monkeypatch.setenv("ZKFENCE_ZK", zkfence_ensemble.hosts)
    monkeypatch.setenv("ZKFENCE_NAMESPACE", zkfence_namespace)
    monkeypatch.setenv("ZKFENCE_SESSION_TIMEOUT", "30s")
    current = ["env", "-u", "PYTHONPATH", *ZKFENCE]
    outer = [*old.zkfence, "run", "a", "--store", tmp_path, "--"]
    subprocess.run([*outer, *current, "put", "--", "echo", "new"], check=True, timeout=120)
    assert (tmp_path / "a").read_text() == "new\n"
    # Only ZKFENCE_RUN_HOLDERS lets the innermost `zkfence run` detect that the outermost one holds the lock.
    nested = [*outer, *old.zkfence, "run", "b", "--", *current, "run", "a", "--timeout", "1m", "--", "true"]
    assert "WouldDeadlock" in subprocess.run(nested, capture_output=True, text=True, timeout=120, check=False).stderr
