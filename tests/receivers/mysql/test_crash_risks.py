"""Start-up options with which a crash loses commits are refused, but stored data stays readable."""

import contextlib

import pytest
from sqlalchemy import NullPool, create_engine

from tests.cli.tools.receiver_command import run
from zkfence_receivers import UnsafeStore
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB

from .tools.bench import Bench

pytestmark = pytest.mark.slow


def check_as_worker(bench):
    """Return the check's exit status for a user with only the documented privileges."""
    user = bench.database
    bench.sql(f"CREATE USER IF NOT EXISTS {user} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON zkfence_resources TO {user}")
    return run("check", f"mysql://{user}:secret@127.0.0.1:{bench.server.port}/{bench.database}").status


@contextlib.contextmanager
def serving(**config):
    with LocalMariaDB(config=config) as server, contextlib.closing(Bench(server)) as bench:
        yield bench


def test_default_server_is_accepted(bench):
    assert check_as_worker(bench) == 0


@pytest.mark.parametrize(("config", "is_at_risk"), [("role and log", True), ("role", False), ("log", False)])
def test_replica_role_is_a_risk_with_a_binary_log_unless_commits_are_flushed_twice(bench, config, is_at_risk):
    if not bench.is_mariadb:
        pytest.skip("needs MariaDB")
    options = ({"init_rpl_role": "SLAVE"} if "role" in config else {}) | ({"log_bin": "bin"} if "log" in config else {})
    with serving(**options) as bench:
        store = bench.open()
        assert check_as_worker(bench) == is_at_risk
        with pytest.raises(UnsafeStore, match="init-rpl-role") if is_at_risk else contextlib.nullcontext():
            store.claim("r", Grant(7))
        bench.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 3")
        store.claim("r", Grant(8)).write(b"data")


@pytest.mark.parametrize(("version", "is_at_risk"), [("10.11.8", True), ("10.11.10", False)])
def test_semi_synchronous_replication_is_a_risk_only_before_its_fix(bench, version, is_at_risk):
    if not bench.is_mariadb:
        pytest.skip("needs MariaDB")
    with serving(version=f"{version}-MariaDB", log_bin="bin", rpl_semi_sync_slave_enabled="ON") as bench:
        store = bench.open()
        with pytest.raises(UnsafeStore, match="rpl_semi_sync_slave") if is_at_risk else contextlib.nullcontext():
            store.claim("r", Grant(7))
        bench.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 3")
        store.claim("r", Grant(8)).write(b"data")


def test_nosync_is_refused_unless_durability_is_asserted():
    with serving(innodb_flush_method="nosync") as bench:
        bench.open(durability="asserted").claim("r", Grant(7)).write(b"data")
        store = bench.open()
        with create_engine(bench.url().replace("mysql", "mysql+pymysql", 1), poolclass=NullPool).connect() as session:
            for block in (store.transaction("r", Grant(8), session), store.transaction("r", Grant(8))):
                with store.snapshot("r").open("rb") as file:
                    assert file.read() == b"data"
                with pytest.raises(UnsafeStore, match="nosync"), block:
                    pytest.fail("the block must not run")
        assert check_as_worker(bench) == 1
