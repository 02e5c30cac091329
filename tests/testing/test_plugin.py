"""Tests for the pytest plugin, run from a separate test suite as a user would."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

USES_ALL = """
import re

def test_one(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    assert re.fullmatch("/t-[0-9a-f]{12}", zkfence_namespace)
    zkfence_zk.create(zkfence_namespace, ephemeral=True)
    assert len(zkfence_ensemble.nodes) == 1
    seen.append(zkfence_namespace)

def test_next(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    assert zkfence_namespace not in seen
    assert not zkfence_zk.exists(seen[0])  # the session of the first test has ended with it

def test_redis(zkfence_redis):
    with zkfence_redis.client() as client:
        assert client.ping()

def test_postgres(zkfence_postgres):
    with zkfence_postgres.connect() as connection:
        assert connection.execute("SELECT 1").fetchone() == (1,)

seen = []
"""

USES_EACH = """
def test_redis(zkfence_redis): pass
def test_postgres(zkfence_postgres): pass
def test_zookeeper(zkfence_zk): pass
"""
ADVICE = (
    "apt install --no-remove redis-server",
    "apt install --no-remove postgresql",
    "apt install --no-remove libzookeeper-java",
)


def run_pytest(directory: Path, tests: str, **environment: str) -> subprocess.CompletedProcess[str]:
    (directory / "test_theirs.py").write_text(tests)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "error", "-rs"],
        cwd=directory,
        env={**os.environ, **environment},
        capture_output=True,
        check=False,
        text=True,
    )


def test_fixtures_are_available_without_configuration(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, USES_ALL)
    assert "4 passed" in result.stdout, result.stdout + result.stderr


def test_missing_server_fails_or_skips_with_install_hint(tmp_path: Path) -> None:
    nothing = {
        "PATH": str(tmp_path),
        "JAVA_HOME": "",
        "ZKFENCE_REDIS_SERVER": "",
        "ZKFENCE_POSTGRES_BIN": str(tmp_path),
        "ZKFENCE_ZOOKEEPER_CLASSPATH": str(tmp_path / "nowhere.jar"),
    }
    failed = run_pytest(tmp_path, USES_EACH, **nothing, ZKFENCE_SKIP_MISSING="").stdout
    assert "3 errors" in failed
    assert all(advice in failed for advice in ADVICE)
    assert "Traceback" not in failed
    skipped = run_pytest(tmp_path, USES_EACH, **nothing, ZKFENCE_SKIP_MISSING="true").stdout
    assert "3 skipped" in skipped
    assert all(advice in skipped for advice in ADVICE)


def test_plugin_import_loads_no_heavy_modules() -> None:
    heavy = {"kazoo", "psycopg", "redis", "asyncio", "ssl"}
    program = f"import sys, zkfence.testing.plugin; print(*sorted({heavy} & set(sys.modules)))"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, text=True)
    assert result.stdout.split() == []
