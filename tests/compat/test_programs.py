"""Check that programs written for earlier releases still run unmodified.

Each program is stored in the first baseline that could run it, and its code must never change.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble, LocalPostgres, LocalRedis

from .tools import places

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """A function that runs a program in a temporary directory and returns its stdout."""
    for programs in Path(__file__).parent.glob("*/programs"):
        shutil.copytree(programs, tmp_path, dirs_exist_ok=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    def run(*command: str) -> str:
        ran = subprocess.run(
            command, cwd=tmp_path, env={**os.environ, "PATH": path}, capture_output=True, text=True, check=False
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    return run


@pytest.fixture
def configured(monkeypatch: pytest.MonkeyPatch, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    monkeypatch.setenv("ZKFENCE_ZK", zkfence_ensemble.hosts)
    monkeypatch.setenv("ZKFENCE_NAMESPACE", zkfence_namespace)
    monkeypatch.setenv("ZKFENCE_SESSION_TIMEOUT", "30s")


@pytest.fixture
def dsn(zkfence_postgres: LocalPostgres) -> str:
    database = places.Postgres(zkfence_postgres)
    database.make()
    return database.url


def test_lock_with_file_receiver(run: Run, zkfence_ensemble: LocalEnsemble) -> None:
    output = run(sys.executable, "reports.py", zkfence_ensemble.hosts, "store")
    assert output.splitlines()[-1] == "one more line"
    assert " is older than " in output


def test_asyncio_lock_with_redis_receiver(run: Run, zkfence_ensemble: LocalEnsemble, zkfence_redis: LocalRedis) -> None:
    assert run(sys.executable, "tasks.py", zkfence_ensemble.hosts, zkfence_redis.url) == "b'10' 9\n"


def test_read_write_lock_and_semaphore(run: Run, zkfence_ensemble: LocalEnsemble) -> None:
    assert run(sys.executable, "pages.py", zkfence_ensemble.hosts, "store.db") == "b'text'\nReadOnlyStamp\n"


def test_custom_receiver(run: Run) -> None:
    assert " passed" in run(sys.executable, "-m", "pytest", "-q", "own_receiver.py")


def test_shell_script_using_cli_still_works(
    run: Run, zkfence_ensemble: LocalEnsemble, zkfence_redis: LocalRedis
) -> None:
    assert run("sh", "commands.sh", zkfence_ensemble.hosts, zkfence_redis.url).endswith("the report\n")


@pytest.mark.usefixtures("configured")
def test_streams_and_datasets(run: Run, tmp_path: Path) -> None:
    printed = run(sys.executable, "-W", "error", "warehouse.py", f"{tmp_path.as_uri()}/store?retention=6h")
    assert printed == "empty stage rejected\nlate stage rejected\nfirst second\narchived Bücher\n"


@pytest.mark.usefixtures("configured")
def test_leadership_lock_sets_and_outbox(run: Run) -> None:
    printed = run(sys.executable, "scheduler.py", "shop.db")
    assert printed == "[('a', b'receipt'), ('b', b'receipt')] []\nb'text'\n['a', 'b']\n"


@pytest.mark.usefixtures("configured")
def test_backup_script_using_run_put_and_get_still_works(run: Run, zkfence_redis: LocalRedis) -> None:
    assert run("sh", "backup.sh", zkfence_redis.url) == "1\n2\n3\na shard\nadmitted\n"


@pytest.mark.usefixtures("configured")
def test_temporary_locks_protected_table_and_retirement(run: Run, dsn: str) -> None:
    printed = run(sys.executable, "-W", "error", "orders.py", dsn)
    assert printed == "ZK001 [('paid',), ('new',)]\nlate claim rejected None True\ngot 7 True\n"


@pytest.mark.usefixtures("configured")
def test_script_that_fences_psql_still_works(run: Run, dsn: str) -> None:
    assert run("sh", "close.sh", dsn).endswith("rejected\nclosed\norder-7\n")


@pytest.mark.usefixtures("configured")
def test_orm_drivers_and_retryable_error(run: Run, dsn: str) -> None:
    assert run(sys.executable, "wallets.py", dsn) == "StaleToken\n200 True\n"


@pytest.mark.usefixtures("configured")
def test_redis_scripts_and_pipelines(run: Run, zkfence_redis: LocalRedis) -> None:
    assert run(sys.executable, "stock.py", zkfence_redis.url) == "[1] [1] 17\nStaleToken north b'10'\n"


@pytest.mark.usefixtures("configured")
def test_redis_changes_under_several_locks(run: Run, zkfence_redis: LocalRedis) -> None:
    assert run(sys.executable, "transfers.py", zkfence_redis.url) == "[10, 20] 23\nsouth [b'7', b'23']\n"


@pytest.mark.usefixtures("configured")
def test_block_left_in_another_thread(run: Run, dsn: str) -> None:
    assert run(sys.executable, "sales.py", dsn) == "[(7,)]\n"


@pytest.mark.usefixtures("configured")
def test_sqlite_block_moves_between_pool_threads(run: Run) -> None:
    assert run(sys.executable, "visits.py", "site.db") == "[(7,)]\n"
