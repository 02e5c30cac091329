"""Replication between two `LocalMariaDB` servers, and the steps of a switchover. Also works with Oracle's MySQL."""

from typing import Any

from zkfence_receivers.testing import LocalMariaDB

from .waiting import eventually


class ReplicatedMySQL(LocalMariaDB):
    """A server with a binary log. Pass ``like`` for a second server, which gets the same password.

    ::

        with ReplicatedMySQL() as primary, ReplicatedMySQL(like=primary) as replica:
            replica.follow(primary)  # before the first change, because no data is copied
    """

    def __init__(self, like: LocalMariaDB | None = None, **options: Any) -> None:
        config = {"server_id": 2 if like else 1, "skip_log_bin": 0, "log_bin": "binlog", "binlog_format": "ROW"}
        super().__init__(config={**config, **options.pop("config", {})}, **options)
        if like:
            self._password = like.password

    def _write_secret(self, name: str, text: str) -> Any:
        return super()._write_secret(name, text.replace("skip_log_bin = 0\n", ""))

    def sql(self, statement: str, *parameters: object) -> Any:
        with self.connect(autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall()

    @property
    def is_mariadb(self) -> bool:
        return "MariaDB" in self.sql("SELECT VERSION()")[0][0]

    def position(self) -> tuple[str, int]:
        """Return the name and the length of the current binary log."""
        return self.sql("SHOW BINARY LOGS")[-1][:2]

    def follow(self, primary: ReplicatedMySQL) -> None:
        """Become a read-only replica that applies the changes that ``primary`` makes from now on."""
        self.sql("SET GLOBAL read_only = ON")
        change = (
            "CHANGE MASTER TO MASTER_HOST = %s, MASTER_PORT = %s, MASTER_USER = 'root', MASTER_PASSWORD = %s, "
            "MASTER_LOG_FILE = %s, MASTER_LOG_POS = %s"
        )
        if not self.is_mariadb:
            change = change.replace("CHANGE MASTER", "CHANGE REPLICATION SOURCE").replace("MASTER_", "SOURCE_")
            change += ", GET_SOURCE_PUBLIC_KEY = 1"
        self.sql(change, primary.host, primary.port, primary.password, *primary.position())
        self.sql("START REPLICA")

    def catch_up(self, primary: ReplicatedMySQL) -> None:
        """Wait until everything that ``primary`` has committed is visible here."""
        wait = f"SELECT {'MASTER' if self.is_mariadb else 'SOURCE'}_POS_WAIT(%s, %s, 1) >= 0"
        position = primary.position()
        eventually(lambda: self.sql(wait, *position) == ((1,),), "the replica catches up")

    def promote(self) -> None:
        for statement in ("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF"):
            self.sql(statement)
