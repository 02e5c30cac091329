"""A worker of an earlier release: it creates that release's schema, and then moves savings until its input is closed.

It prints "ready", and then a dot for each acknowledged transfer. On MySQL, 0.3.0 also fences through the routines.
"""

import contextlib
import select
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

import pymysql

import zkfence
from zkfence_receivers import MySQLReceiver, Outbox, PostgresReceiver

MOVE = "UPDATE savings SET balance = balance + CASE id WHEN 1 THEN 1 ELSE -1 END"
ROUTINE_IS_BEING_REPLACED = (1305, 1370)  # only on Oracle's MySQL

assert Path(zkfence.__file__).is_relative_to(Path.cwd())
release, hosts, url, caller = sys.argv[1:]
is_mysql, can_protect = url.startswith("mysql:"), release != "0.2.0"


def through_receiver(grant):
    with store.claim("savings", grant).transaction() as connection, connection.cursor() as cursor:
        cursor.execute(MOVE)
        time.sleep(0.1)  # the job's work, during which a migration is likely to start
        Outbox(store).add(connection, "savings", b"moved")


def through_routine(grant):
    parts = urlsplit(url)
    login = {"host": parts.hostname, "port": parts.port, "user": caller, "password": caller, "database": parts.path[1:]}
    with pymysql.connect(**login, ssl_disabled=True) as connection, connection.cursor() as cursor:
        cursor.execute("CALL zkfence_fence('savings', %s)", [grant.delegate().to_json()])
        cursor.execute(MOVE)
        connection.commit()


@contextlib.contextmanager
def retrying():
    try:
        yield
    except pymysql.Error as error:
        if error.args[0] not in ROUTINE_IS_BEING_REPLACED:
            raise


with (MySQLReceiver if is_mysql else PostgresReceiver)(url) as store, zkfence.connect(hosts, session_timeout=30) as zk:
    store.migrate(**({"routines": True} if is_mysql and can_protect else {}))
    if can_protect:
        store.protect("savings", resource="savings")
        store.protect("accounts", resource="order-{id}")
    print("ready", flush=True)
    sys.stdin.readline()
    while not select.select([sys.stdin], [], [], 0.01)[0]:
        for move in [through_receiver, through_routine] if is_mysql and can_protect else [through_receiver]:
            with retrying(), zkfence.FencedLock(zk, "savings") as grant:
                move(grant)
                print(end=".", flush=True)
