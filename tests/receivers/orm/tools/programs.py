"""Runs programs that use an ORM and a receiver in a new process."""

import os
import subprocess
import sys
import textwrap

import pytest

from .databases import MariaDB, Postgres
from .orms import Django, name_of

COMMON = """
import itertools, pytest
from zkfence_receivers import *
from zkfence_receivers.words import Stamp, Token

tokens = itertools.count(1)

def block(*session):
    return store.transaction("r", Stamp(Token(next(tokens)), op=1), *session)

def other_holder(value):
    with block() as raw:
        raw.cursor().execute(f"UPDATE things SET value = {value}")
"""
DJANGO = """
import django
from django.conf import settings
settings.configure(DATABASES={{"default": {database!r}}}, **{settings!r})
django.setup()
from django.db import connection, models, transaction

class Fields(models.Model):
    id = models.IntegerField(primary_key=True)
    value = models.IntegerField()

    class Meta:
        abstract, app_label, db_table = True, "shop", "things"
"""
SQLALCHEMY = """
from sqlalchemy import create_engine, orm, select, text

class Base(orm.DeclarativeBase):
    pass

class Thing(Base):
    __tablename__ = "things"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    value: orm.Mapped[int]

engine = create_engine({url!r})
session = orm.Session(engine, expire_on_commit=False)
"""


def only(orm, on=None):
    """Select the default driver alone, which the programs use."""
    setups = [(database, orm) for database in ([on] if on else [Postgres, MariaDB])]
    return pytest.mark.parametrize("setup", setups, ids=name_of, indirect=True)


def runner(db, setup):
    """Return a function that runs a program, in which ``open_store()`` creates the receiver."""
    if isinstance(db, Postgres):
        store = f"PostgresReceiver({db.server.dsn + ' options=-csearch_path=' + db.schema!r}, schema={db.schema!r})"
    else:
        store = f"MySQLReceiver({db.url()!r})"

    def run(program, environment=(), port=None, *, before_orm="", **settings):
        if setup[1] is Django:
            orm = DJANGO.format(database=db.django_settings(port), settings=settings)
        else:
            orm = SQLALCHEMY.format(url=db.engine_url("pymysql", port).render_as_string(hide_password=False))
        source = f"{COMMON}open_store = lambda: {store}\n{textwrap.dedent(before_orm)}{orm}{textwrap.dedent(program)}"
        done = subprocess.run(
            [sys.executable, "-c", source], env=os.environ | dict(environment), capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr

    return run
