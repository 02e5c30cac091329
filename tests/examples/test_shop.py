"""Tests for the Django app in examples/shop. They use subprocesses because Django can be configured only once."""

import os
import subprocess
import sys

import psycopg

import zkfence

from ..tools.pages import ROOT

IN_A_TEST = """
import django

django.setup()
from django.core.management import call_command
from django.db import connection
from shop.models import Price

from zkfence_receivers import PostgresReceiver

connection.creation.create_test_db(verbosity=0)
with connection.cursor() as cursor:
    cursor.execute(PostgresReceiver.migration())
Price.objects.create(item=1, price=10)
call_command("reprice")
assert [price.price for price in Price.objects.all()] == [9]
"""
REPRICE = [sys.executable, "-m", "django", "reprice", "--settings", "shop.settings"]


def test_command_does_not_run_concurrently(zookeeper: str, zk: zkfence.Client, database: str) -> None:
    environment = {**os.environ, "ZKFENCE_ZK": zookeeper, "DATABASE_URL": database}

    def reprice() -> subprocess.CompletedProcess[str]:
        return subprocess.run(REPRICE, cwd=ROOT / "examples", env=environment, stderr=subprocess.PIPE, text=True)

    with zkfence.FencedLock(zk, "prices"):
        assert "running already" in reprice().stderr
    assert reprice().returncode == 0
    with psycopg.connect(database) as connection:
        assert connection.execute("SELECT price FROM prices").fetchall() == [(90,)]


def test_django_tests_do_not_modify_real_database(zookeeper: str, database: str) -> None:
    environment = {**os.environ, "ZKFENCE_ZK": zookeeper, "DATABASE_URL": database}
    environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    subprocess.run([sys.executable, "-c", IN_A_TEST], cwd=ROOT / "examples", env=environment, check=True)
    with psycopg.connect(database) as connection:
        assert connection.execute("SELECT item, price FROM prices").fetchall() == [(7, 100)]
        assert connection.execute("SELECT resource FROM zkfence.marks").fetchall() == []
