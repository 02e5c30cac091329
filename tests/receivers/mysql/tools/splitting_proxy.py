"""A read/write-splitting proxy with the default rules of MaxScale and ProxySQL, inside a PyMySQL connection."""

import pymysql


class SplittingConnection(pymysql.Connection):
    """Sends each SELECT outside a transaction to the connection ``replica``."""

    def __init__(self, replica, **options):
        self.replica, self.began = replica, False
        super().__init__(**options)

    def query(self, sql, unbuffered=False):
        words = (sql if isinstance(sql, str) else sql.decode()).strip()
        self.began = "START TRANSACTION" in words or (self.began and not words.startswith(("COMMIT", "ROLLBACK")))
        if self.began or not self.get_autocommit() or not words.startswith("SELECT"):
            return super().query(sql, unbuffered)
        rows = self.replica.query(sql)
        self._result = self.replica._result
        return rows
