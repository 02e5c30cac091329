"""Blocking adapters for each session or connection type that ``transaction()`` accepts. ``session`` is the wrapped
object.
"""

import asyncio
import contextlib
import functools
import importlib
import sys
import uuid
from decimal import Decimal

import django
import pytest
from django.conf import settings
from django.db import connections, models, transaction
from sqlalchemy import JSON, ForeignKey, Numeric, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from zkfence_receivers import aio

from .databases import Grant, MariaDB, Pooled, Postgres

if not settings.configured:
    settings.configure()
    django.setup()


class Base(DeclarativeBase):
    pass


class Thing(Base):
    __tablename__ = "things"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    value: Mapped[int]
    price: Mapped[Decimal | None] = mapped_column(Numeric(6, 2))
    data: Mapped[dict | None] = mapped_column(MutableDict.as_mutable(JSON))
    parent_id: Mapped[int | None] = mapped_column(ForeignKey("things.id"))
    parts = relationship("Thing", cascade="save-update, delete-orphan, delete")


class DjangoThing(models.Model):
    id = models.IntegerField(primary_key=True)
    value = models.IntegerField()
    price = models.DecimalField(max_digits=6, decimal_places=2, null=True)
    data = models.JSONField(null=True)

    class Meta:
        app_label = "orm"
        db_table = "things"


class Orm:
    @property
    def kind(self):
        """The class whose tests this one runs."""
        return type(self).__base__ if type(self) in OTHER_DRIVERS else type(self)

    def __init__(self, database):
        self.database = database

    def claim(self, grant=7, resource="r", **options):
        store = self.database.open(**options) if options else self.database.store
        return store.claim(resource, Grant(grant) if isinstance(grant, int) else grant)

    def block(self, handle):
        return handle.transaction(self.session)

    def job(self, grants):
        return self.database.store.transaction(grants, session=self.session)

    def call(self, function):
        """Call ``function`` with the synchronous session or connection."""
        return function(self.session)

    def add(self, *ids):
        for each in ids:
            self.run(f"INSERT INTO things (id, value) VALUES ({each}, {each})")

    def kill_connection(self):
        self.database.kill(self.run(self.database.connection_id)[0][0])

    def settings(self):
        found = self.run(self.database.settings)
        self.end("rollback")
        return found

    def end(self, how):
        self.call(lambda session: getattr(session, how)())


class Core(Orm):
    driver = "pymysql"
    create_engine = staticmethod(create_engine)

    def __init__(self, database, port=None, *, unfenced=False, engine_options=None, connect_args=None, **options):
        super().__init__(database)
        self.engine = self.create_engine(
            database.engine_url(self.driver, port),
            execution_options={"zkfence_unfenced": True} if unfenced else {},
            connect_args=database.connect_args(self.driver) | (connect_args or {}),
            **{"pool_size": 1, "max_overflow": 0, **(engine_options or {})},
        )
        self.session = self.open(**options)

    def open(self):
        return self.engine.connect()

    def run(self, statement):
        result = self.call(lambda session: session.execute(text(statement)))
        return result.all() if result.returns_rows else None

    def savepoint(self):
        return self.session.begin_nested()

    def close(self):
        self.session.close()
        self.engine.dispose()


class SyncSession(Core):
    def open(self, **options):
        return Session(self.engine, **options)

    def get(self, key=1):
        return self.call(lambda session: session.get(Thing, key))

    def listen(self, name, hook):
        self.call(lambda session: event.listen(session, name, hook, once=True))

    def after_commit(self, hook):
        self.listen("after_commit", lambda _: hook())


class Mysqlclient(SyncSession):
    driver = "mysqldb"


class Psycopg2(SyncSession):
    driver = "psycopg2"


class Psycopg2Core(Core):
    driver = "psycopg2"


class Asyncio(SyncSession):
    create_engine = staticmethod(create_async_engine)

    def open(self, **options):
        self.runner, self.stores = asyncio.Runner(), []
        return AsyncSession(self.engine, **options)

    def claim(self, grant=7, resource="r", **options):
        self.stores.append(aio.PostgresReceiver(self.database.server.dsn, schema=self.database.schema, **options))
        return self.runner.run(self.stores[-1].claim(resource, Grant(grant) if isinstance(grant, int) else grant))

    def call(self, function):
        return self.runner.run(self.session.run_sync(function))

    def block(self, handle):
        return self._blocking(super().block(handle))

    def job(self, grants):
        self.stores.append(aio.PostgresReceiver(self.database.server.dsn, schema=self.database.schema))
        return self._blocking(self.stores[-1].transaction(grants, session=self.session))

    def savepoint(self):
        return self._blocking(super().savepoint())

    @contextlib.contextmanager
    def _blocking(self, manager):
        with contextlib.ExitStack() as stack:
            entered = self.runner.run(manager.__aenter__())
            stack.push(lambda *error: self.runner.run(manager.__aexit__(*error)))
            yield entered

    def close(self):
        for close in (self.session.close, self.engine.dispose, *(store.aclose for store in self.stores)):
            self.runner.run(close())
        self.runner.close()


class Asyncpg(Asyncio):
    driver = "asyncpg"


class Django(Orm):
    def __init__(self, database, port=None, *, unfenced=False, **options):
        super().__init__(database)
        self.alias = uuid.uuid4().hex
        configured = {**database.django_settings(port), "ZKFENCE_UNFENCED": unfenced, **options}
        connections.databases[self.alias] = connections.configure_settings({"default": configured})["default"]
        self.session = connections[self.alias]
        self.objects = DjangoThing.objects.using(self.alias)

    def run(self, statement):
        with self.session.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def savepoint(self):
        return transaction.atomic(self.alias)

    def after_commit(self, hook):
        transaction.on_commit(hook, using=self.alias)

    def close(self):
        self.session.close()
        del connections[self.alias], connections.databases[self.alias]


class DjangoPsycopg2(Django):
    def __init__(self, database, port=None, **options):
        super().__init__(database, port, ENGINE=_psycopg2_backend(), **options)
        assert self.session.Database.__name__ == "psycopg2"


@functools.cache
def _psycopg2_backend():
    """Django chooses psycopg2 only if it cannot import psycopg, so load a second copy of its backend without it."""
    package = "django.db.backends.postgresql"
    original = importlib.import_module(f"{package}.base")
    usual = {name: module for name, module in sys.modules.items() if name.startswith(package) or name == "psycopg"}
    try:
        for name in usual:
            del sys.modules[name]
        sys.modules["psycopg"] = None
        sys.modules["psycopg2_backend.base"] = importlib.import_module(original.__name__)
        sys.modules["psycopg2_backend"] = sys.modules[package]
    finally:
        sys.modules.update(usual)
        django.db.backends.postgresql = usual[package]
    return "psycopg2_backend"


# Each runs the tests of the ORM that it derives from.
OTHER_DRIVERS = (Asyncpg, Psycopg2, Psycopg2Core, DjangoPsycopg2)
SETUPS = [
    *((Pooled, orm) for orm in (Asyncpg, Psycopg2)),
    *((Postgres, orm) for orm in OTHER_DRIVERS),
    *((Postgres, orm) for orm in (Core, SyncSession, Asyncio, Django)),
    *((MariaDB, orm) for orm in (Core, SyncSession, Mysqlclient, Django)),
]
SESSIONS = (SyncSession, Asyncio, Mysqlclient)


def old_object():
    return pytest.raises(TypeError, match="inside the block, then change it")


def name_of(setup):
    return "-".join(each.__name__ for each in setup)


def in_tiers(setups):
    """The first tier has each ORM on one database, and does not install mysqlclient."""
    first = [(Postgres, SyncSession), (Postgres, Asyncio), (Postgres, Django), (MariaDB, Core)]
    return [pytest.param(each, marks=[] if each in first else [pytest.mark.slow]) for each in setups]


def only(*orms, on=None):
    """Limit a test to the given ORMs and, with ``on``, to one database."""
    orms += tuple(each for each in OTHER_DRIVERS if each.__base__ in orms and each not in orms)
    chosen = [each for each in SETUPS if (not orms or each[1] in orms) and issubclass(each[0], on or object)]
    return pytest.mark.parametrize("setup", in_tiers(chosen), ids=name_of, indirect=True)
