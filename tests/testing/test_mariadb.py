"""Tests for `LocalMariaDB`: durability, authentication, restart and configuration."""

import pymysql
import pytest

from zkfence_receivers.testing import LocalMariaDB

pytestmark = pytest.mark.slow

SAFE = "@@innodb_flush_log_at_trx_commit, @@innodb_doublewrite, @@sync_binlog"


def test_server_is_durable_private_and_survives_kill(zkfence_mariadb: LocalMariaDB) -> None:
    with zkfence_mariadb.connect(autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute(f"SELECT {SAFE}, @@bind_address")
        assert cursor.fetchone() in [(1, 1, 1, "127.0.0.1"), (1, "ON", 1, "127.0.0.1")]  # MariaDB, MySQL
        cursor.execute("CREATE TABLE kept SELECT 7 AS n")
    zkfence_mariadb.kill()
    zkfence_mariadb.restart()
    with zkfence_mariadb.connect() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT n FROM kept")
        assert cursor.fetchone() == (7,)
    with pytest.raises(pymysql.OperationalError, match="Access denied"):
        zkfence_mariadb.connect(password="wrong")
    assert (zkfence_mariadb.folder / "data").stat().st_mode & 0o077 == 0


def test_config_sets_server_variables() -> None:
    config = {"log_bin": "binlog", "server_id": 7, "sync_binlog": 0}
    with LocalMariaDB(config=config) as server, server.connect() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT @@log_bin, @@server_id, @@sync_binlog")
        assert cursor.fetchone() == (1, 7, 0)
