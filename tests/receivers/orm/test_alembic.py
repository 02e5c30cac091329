"""The manual's advice on Alembic, followed in a real Alembic project."""

import contextlib
import textwrap

import pytest
from sqlalchemy import Column, Integer, MetaData, NullPool, Table, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import zkfence
from tests.tools.pages import blocks, page_path
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import MySQLReceiver, Outbox, PostgresReceiver, UnverifiedStore

from .tools.databases import Grant, Postgres
from .tools.orms import Core
from .tools.programs import only

pytestmark = [pytest.mark.slow, only(Core)]

ENV = """
from alembic import context

target_metadata = context.config.attributes["metadata"]
with context.config.attributes["engine"].connect() as connection:
{configure}
    with context.begin_transaction():
        context.run_migrations()
"""
REVISION = """
from alembic import context, op

revision, down_revision = {revision!r}, {previous!r}

def upgrade():
    context.config.attributes["upgrades"][revision](op)
"""


def documented(start):
    [code] = [block.code for block in blocks(page_path("orm.md")) if start in block.code]
    return code


class Project:
    """An Alembic project whose revisions are named 1, 2 and so on. Each calls a function with Alembic's ``op``."""

    def __init__(self, directory, engine):
        from alembic import command, config

        self.command, self.config, self._versions = command, config.Config(), directory / "versions"
        self.metadata, self._upgrades = MetaData(), {}
        self.config.set_main_option("script_location", str(directory))
        self.config.attributes.update(engine=engine, metadata=self.metadata, upgrades=self._upgrades)
        self._versions.mkdir()
        configure = textwrap.indent(documented("context.configure("), "    ")
        (directory / "env.py").write_text(ENV.format(configure=configure))

    def add(self, *upgrades):
        for upgrade in upgrades:
            previous, revision = max(self._upgrades, default=None), str(len(self._upgrades) + 1)
            (self._versions / f"{revision}.py").write_text(REVISION.format(revision=revision, previous=previous))
            self._upgrades[revision] = upgrade

    def upgrade(self):
        self.command.upgrade(self.config, "head")


@pytest.fixture
def project(db, stack, tmp_path):
    engine = create_engine(db.engine_url("pymysql", None), poolclass=NullPool)  # as in Alembic's template
    stack.callback(engine.dispose)
    return Project(tmp_path, engine)


def sql(*statements):
    return lambda op: [op.execute(each) for each in statements]


def version(db):
    [(found,)] = db.sql("SELECT version_num FROM alembic_version")
    return found


def protect(db, table, resource):
    if not isinstance(db, Postgres):
        db.store.migrate(routines=True)
    db.store.protect(table, resource=resource)


def test_autogenerate_changes_only_the_applications_tables(db, project):
    def collect(context, revision, scripts):
        diffs.extend(scripts.pop().upgrade_ops.as_diffs())  # removing the script prevents a file

    diffs = []
    protect(db, "things", "r")
    with db.store.transaction("r", Grant(7)) as connection:
        Outbox(db.store).add(connection, "r", b"mail")
    Table("orders", project.metadata, Column("id", Integer, primary_key=True))
    project.command.revision(project.config, autogenerate=True, process_revision_directives=collect)
    changes = {(action, item.name) for action, item in diffs if isinstance(item, Table)}
    unused = "rows" if isinstance(db, Postgres) else "numbers"
    assert changes == {("add_table", "orders"), ("remove_table", "things"), ("remove_table", unused)}
    assert {item.table.name for _, item in diffs if not isinstance(item, Table)} <= {unused}


def test_migration_creates_the_receivers_tables_and_can_be_repeated(db, project, stack):
    if isinstance(db, Postgres):
        store = stack.enter_context(PostgresReceiver(db.server.dsn, schema=f"{db.schema}_new"))
        migration = sql(PostgresReceiver.migration(schema=f"{db.schema}_new"))
    else:
        db.sql("DROP TABLE zkfence_resources, zkfence_resets, zkfence_outbox")
        store, migration = db.open(), sql(*MySQLReceiver.migration().split(";\n")[:-1])
    project.add(migration)
    project.upgrade()
    with (handle := store.claim("r", Grant(7))).transaction() as connection:
        Outbox(store).add(connection, "r", b"mail")
    handle.write(b"data")
    project.add(migration)
    project.upgrade()
    assert (version(db), store.claim("r", Grant(8)).read()) == ("2", b"data")


def test_documented_data_migration_continues_after_a_failure(db, project, stack):
    from alembic import op

    zk = stack.enter_context(zkfence.connect(stack.enter_context(MemoryZooKeeper()).hosts))
    names = {"op": op, "Session": Session, "text": text, "zkfence": zkfence, "zk": zk, "store": db.store}
    exec(documented("def upgrade():"), names)

    def change(pk, statement):
        with zkfence.FencedLock(zk, f"order-{pk}") as grant, db.store.transaction(f"order-{pk}", grant) as connection:
            connection.cursor().execute(f"UPDATE orders SET {statement} WHERE id = {pk}")

    db.sql("CREATE TABLE orders (id integer PRIMARY KEY, price integer)")
    db.sql("INSERT INTO orders VALUES (1, 1), (2, 2000000000)")  # the second one's cents overflow
    protect(db, "orders", "order-{id}")
    project.add(
        sql("ALTER TABLE orders ADD COLUMN cents integer"),
        lambda _: names["upgrade"](),
        sql("ALTER TABLE orders DROP COLUMN price"),
    )
    with pytest.raises(DBAPIError, match=r"(?i)out of range"):
        project.upgrade()
    assert (version(db), dict(db.sql("SELECT id, cents FROM orders"))) == ("1", {1: 100, 2: None})
    change(1, "cents = cents + 5")
    change(2, "price = 2")
    project.upgrade()
    assert (version(db), dict(db.sql("SELECT * FROM orders"))) == ("3", {1: 105, 2: 200})


def test_block_on_the_migrations_connection_is_rejected_and_the_advice_works(db, project, stack):
    def increment(op):
        given = open_session(op.get_bind())
        with db.store.transaction("r", Grant(7), given):
            given.execute(text("UPDATE things SET value = value + 1"))

    def open_session(connection):
        if not follows_advice:
            return connection
        return stack.enter_context(Session(connection if isinstance(db, Postgres) else connection.engine))

    follows_advice = False
    project.add(increment, sql("ALTER TABLE things ADD COLUMN region text"))
    with pytest.raises(TypeError, match=r"Alembic.*Session\(op\.get_bind\(\)"):
        project.upgrade()
    assert (db.things, db.store.mark("r")) == ({1: 0}, None)
    follows_advice = True
    with pytest.warns(UnverifiedStore) if isinstance(db, Postgres) else contextlib.nullcontext():
        project.upgrade()
    project.upgrade()
    assert (version(db), list(db.sql("SELECT value, region FROM things"))) == ("2", [(1, None)])
