"""A common interface to PostgreSQL and MariaDB. The application table ``things`` starts with one row: id 1, value 0."""

import contextlib
import uuid

import sqlalchemy

from zkfence_receivers.testing import LocalPgBouncer

from ...mysql.tools import bench as mysql
from ...postgres.tools import bench as postgres
from ...postgres.tools.bench import Grant

TABLE = """CREATE TABLE things (
    id integer PRIMARY KEY, value integer NOT NULL, price numeric(6, 2), data JSON, parent_id integer)"""


class Database:
    def __init__(self, server):
        super().__init__(server)
        self.port = server.port
        self.use()
        self.sql(TABLE.replace("JSON", self.json))
        self.sql("INSERT INTO things (id, value) VALUES (1, 0)")
        self.store = self.open()

    def use(self):
        pass

    def connect_args(self, driver):
        return {}

    @property
    def things(self):
        return dict(self.sql("SELECT id, value FROM things"))

    def take_over(self, statement="UPDATE things SET value = 222 WHERE id = 1", token=8):
        with self.store.claim("r", Grant(token)).transaction() as connection:
            connection.cursor().execute(statement)


class Postgres(Database, postgres.Bench):
    server_fixture = "zkfence_postgres"
    connection_id = "SELECT pg_backend_pid()"
    settings = "SELECT name, setting FROM pg_settings WHERE name ~ 'timeout|read_only|isolation|commit'"
    commit = "COMMIT\0"
    outbox = "outbox"
    json = "jsonb"

    def use(self):
        self.sql("SET search_path = {}")

    def open(self, **options):
        return super().open(f"{self.server.dsn} options=-csearch_path={self.schema}", **options)

    def kill(self, connection_id):
        self.sql("SELECT pg_terminate_backend(%s, 60000)", connection_id)

    def engine_url(self, driver, port):
        server, query = self.server, {"options": f"-c search_path={self.schema}"}
        return sqlalchemy.URL.create(
            f"postgresql+{driver if driver in ('asyncpg', 'psycopg2') else 'psycopg'}",
            *("postgres", server.password, server.host, port or server.port, "postgres"),
            query if driver != "asyncpg" else {},
        )

    def connect_args(self, driver):
        return {"server_settings": {"search_path": self.schema}} if driver == "asyncpg" else {}

    def django_settings(self, port):
        url = self.engine_url(None, port)
        return {"ENGINE": "django.db.backends.postgresql", "OPTIONS": dict(url.query), **_django_address(url)}


class Pooled(Postgres):
    """The ORM connects through PgBouncer in transaction mode, which accepts no ``search_path`` from its clients."""

    server_fixture = "private_postgres"
    pool_mode = "transaction"

    def use(self):
        super().use()
        self.sql("ALTER DATABASE postgres SET search_path = {}")
        self._pooler = contextlib.ExitStack()
        self.port = self._pooler.enter_context(LocalPgBouncer(self.server, config={"pool_mode": self.pool_mode})).port

    def engine_url(self, driver, port):
        return super().engine_url(driver, port or self.port).set(query={})

    def connect_args(self, driver):
        unique = {"prepared_statement_cache_size": 0, "prepared_statement_name_func": lambda: uuid.uuid4().hex}
        return unique if driver == "asyncpg" else {}

    def close(self):
        self._pooler.close()
        super().close()


class MariaDB(Database, mysql.Bench):
    server_fixture = "zkfence_mariadb"
    connection_id = "SELECT CONNECTION_ID()"
    settings = "SHOW SESSION VARIABLES WHERE Variable_name RLIKE 'timeout|wait|read_only|isolation|commit'"
    commit = "COMMIT"
    outbox = "zkfence_outbox"
    json = "json"

    def kill(self, connection_id):
        self.sql("KILL %s", connection_id)

    def engine_url(self, driver, port):
        url = sqlalchemy.make_url(self.url(port)).set(drivername=f"mysql+{driver}")
        return url if driver == "pymysql" else url.set(query={})

    def django_settings(self, port):
        return {"ENGINE": "django.db.backends.mysql", **_django_address(self.engine_url("mysqldb", port))}


def _django_address(url):
    return {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
