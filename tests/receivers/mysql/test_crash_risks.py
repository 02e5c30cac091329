"""The check command warns about start-up options with which a crash loses commits, but requests still succeed."""

import contextlib
import json

import pytest

from tests.cli.tools.receiver_command import run
from zkfence_receivers._mysql._crash_risks import _RISKS
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB

from .tools.bench import Bench

pytestmark = pytest.mark.slow


def check_as_worker(bench, options=""):
    """Return the first clause of each warning that a user with only the documented privileges gets."""
    user = bench.database
    bench.sql(f"CREATE USER IF NOT EXISTS {user} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON zkfence_resources TO {user}")
    with bench.connect(user=user, password="secret") as connection, connection.cursor() as cursor:
        for query in _RISKS:  # the check would hide their errors
            cursor.execute(query)
            assert not connection.show_warnings()
    result = run("check", f"mysql://{user}:secret@127.0.0.1:{bench.server.port}/{bench.database}{options}", "--json")
    assert result.status == (3 if options else 0), result
    return [
        text.partition(",")[0] for text in json.loads(result.stdout)["warnings"] if "loses" in text or "rolls" in text
    ]


@contextlib.contextmanager
def serving(**config):
    with LocalMariaDB(config=config) as server, contextlib.closing(Bench(server)) as bench:
        yield bench


def test_default_server_gets_no_warning(bench):
    assert check_as_worker(bench) == []


@pytest.mark.parametrize(("config", "is_at_risk"), [("role and log", True), ("role", False), ("log", False)])
def test_replica_role_is_a_risk_with_a_binary_log_unless_commits_are_flushed_twice(bench, config, is_at_risk):
    if not bench.is_mariadb:
        pytest.skip("needs MariaDB")
    options = ({"init_rpl_role": "SLAVE"} if "role" in config else {}) | ({"log_bin": "bin"} if "log" in config else {})
    with serving(**options) as bench:
        assert check_as_worker(bench) == ["with init-rpl-role=SLAVE"] * is_at_risk
        bench.open().claim("r", Grant(7)).write(b"data")
        bench.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 3")
        assert check_as_worker(bench) == []


def test_nosync_is_a_risk_unless_durability_is_asserted():
    with serving(innodb_flush_method="nosync") as bench:
        assert check_as_worker(bench) == ["with innodb_flush_method=nosync"]
        assert check_as_worker(bench, "?durability=asserted") == []
        bench.open().claim("r", Grant(7)).write(b"data")
