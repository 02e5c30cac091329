"""Tests for examples/crontab and its job script."""

import os
import re
import subprocess
import sysconfig

import psycopg

from zkfence_receivers import Stamp, Token

from ..tools.pages import ROOT

EXAMPLES = ROOT / "examples"


def test_job_runs_and_stale_token_is_rejected(zookeeper: str, database: str) -> None:
    [line] = re.findall(r"^(?:[\d*]+ +){5}(.+)", (EXAMPLES / "crontab").read_text(), re.MULTILINE)
    path = f"{EXAMPLES}:{sysconfig.get_path('scripts')}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "ZKFENCE_ZK": zookeeper, "DATABASE_URL": database}
    with psycopg.connect(database, autocommit=True) as connection:
        subprocess.run(["sh", "-c", line.replace("least 1m", "least 1ms")], env=environment, check=True)
        connection.execute("UPDATE sales SET amount = 8")
        [(lock,)] = connection.execute("SELECT lock FROM zkfence.marks")
        old = {**environment, "ZKFENCE_STAMP": Stamp(Token(1), lock, "another").to_json()}
        stale = subprocess.run([EXAMPLES / "daily-sales.sh"], env=old, capture_output=True, text=True)
        assert (stale.returncode, "stale token" in stale.stderr) == (3, True)

        assert connection.execute("SELECT amount FROM daily_sales").fetchall() == [(7,)]
