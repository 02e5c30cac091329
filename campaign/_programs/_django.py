"""Django workload whose database router sends one model through a second, unfenced connection."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import django
from django.conf import settings
from django.db import Error, close_old_connections, connections, models
from psycopg.conninfo import conninfo_to_dict

from ._context import Context
from ._journal import Rejected


class Router:
    def db_for_write(self, model: type, **hints: object) -> str:
        return "second" if model.__name__ == "RoutedEntry" else "default"


def _set_up(dsn: str) -> tuple[Any, Any, Any]:
    """Configure Django and return the models, which cannot be defined earlier."""
    options = conninfo_to_dict(dsn)
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": options.pop("dbname"),
        "OPTIONS": options,
        "CONN_MAX_AGE": None,
    }
    settings.configure(DATABASES={"default": database, "second": dict(database)}, DATABASE_ROUTERS=[Router()])
    django.setup()

    class Counter(models.Model):  # type: ignore[misc]
        program = models.TextField(primary_key=True)
        value = models.IntegerField()

        class Meta:
            app_label, db_table = "campaign", "counters"

    class Entry(models.Model):  # type: ignore[misc]
        program = models.TextField()
        job = models.TextField()
        token = models.BigIntegerField()
        total = models.IntegerField(null=True)

        class Meta:
            app_label, db_table = "campaign", "entries"

    class RoutedEntry(Entry):
        class Meta:
            app_label, proxy = "campaign", True

    return Counter, Entry, RoutedEntry


@contextmanager
def jobs(context: Context) -> Iterator[Callable[[], None]]:
    counters, entries, routed_entries = (model.objects for model in _set_up(context.options.stores["postgres"]))

    def write(name: str, token: int) -> None:
        counter = counters.get(program=context.program)
        context.slow_work(token)
        if random.random() < 0.5:  # noqa: S311
            counter.value += 1
            counter.save()
            entries.create(program=context.program, job=name, token=token, total=counter.value)
            return
        try:
            routed_entries.create(program=context.program, job=name, token=token)
        except TypeError as error:
            raise Rejected("TypeError") from error

    def job() -> None:
        close_old_connections()  # as Celery does between tasks
        with lock as grant:
            handle, name = store.claim(context.program, grant), context.new_job()
            try:
                with context.journal.attempt(name, grant.token), handle.transaction(connections["default"]):
                    write(name, int(grant.token))
            except Error:
                connections.close_all()

    with context.lock() as lock, context.postgres() as store:
        yield job
