"""Floors and the retirement of marks in PostgreSQL, MySQL and SQLite."""

import contextlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from importlib.resources import files
from typing import Any

import psycopg
import pymysql
import pytest

from tests.compat.tools.baselines import environment_for, sources_of
from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import (
    Action,
    Mode,
    OutcomeUnknown,
    Refused,
    SqliteReceiver,
    StaleToken,
    Stamp,
    StoreFailed,
    Token,
    Verdict,
)
from zkfence_receivers.conformance._vectors import _vector
from zkfence_receivers.testing._wait import wait_until

from .mysql.tools.bench import Bench as MySQLBench
from .postgres.tools.bench import Bench as PostgresBench

PREFIX = "0f3c9a1e/order-"
FLOOR = Token.of(5, 0)
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


def stamp(epoch, sequence=0, name="7", **fields):
    return Stamp(Token.of(epoch, sequence), PREFIX + name, f"guid-{epoch}.{sequence}", **fields)


def retire(store, prefix=PREFIX, floor=FLOOR):
    store._check_retirement(all_upgraded=False)
    store._raise_floor(prefix, floor, all_upgraded=False)
    return sum(store._retire(prefix))


@dataclass
class Database:
    kind: str
    store: Any
    constructor: str  # Python expression that a worker running an older version evaluates to create the receiver.
    bench: Any = None

    def open_via_proxy(self, proxy):
        port = proxy.port
        return self.bench.open(self.bench.server.dsn_at(port) if self.kind == "postgres" else self.bench.url(port))

    def connect(self):
        return self.bench.server.connect() if self.kind == "postgres" else self.bench.connect()

    def fence(self, connection, resource, sent_stamp):
        call = self.bench.qualify("SELECT {}.fence") if self.kind == "postgres" else "CALL zkfence_fence"
        connection.cursor().execute(call + "(%s, %s)", [resource, sent_stamp.to_json()])

    @property
    def marks(self):
        return self.bench.qualify("{}.marks") if self.kind == "postgres" else "zkfence_resources"


@pytest.fixture(params=["postgres", "mysql", "sqlite"])
def db(request, tmp_path):
    if request.param == "sqlite":
        with SqliteReceiver(tmp_path / "shop.db") as store:
            yield Database("sqlite", store, f"SqliteReceiver({str(tmp_path / 'shop.db')!r})")
    elif request.param == "postgres":
        with contextlib.closing(PostgresBench(request.getfixturevalue("zkfence_postgres"))) as bench:
            source = f"PostgresReceiver({bench.server.dsn!r}, schema={bench.schema!r})"
            yield Database("postgres", bench.open(), source, bench)
    else:
        with contextlib.closing(MySQLBench(request.getfixturevalue("zkfence_mariadb"))) as bench:
            bench.open().migrate(routines=True)
            yield Database("mysql", bench.open(), f"MySQLReceiver({bench.url()!r})", bench)


servers = pytest.mark.parametrize("db", ["postgres", "mysql"], indirect=True)


def test_retire_deletes_only_old_matching_marks_without_data(db):
    store = db.store
    names = [f"order-{number}" for number in range(1100)]
    for start in range(0, len(names), 100):  # a single job could exceed lock_timeout on a busy machine
        with store.transaction(dict.fromkeys(names[start : start + 100], stamp(4, op=1))):
            pass
    store.claim("with data", stamp(4)).write(b"kept")
    store.claim("at the floor", stamp(5))
    store.claim("other prefix", Stamp(Token.of(4, 0), "0f3c9a1e/Order-7"))
    store.claim("other namespace", Stamp(Token.of(4, 0), "77aa01bc/order-7"))
    assert store._count_retirable(PREFIX, FLOOR) == 1100
    assert sum(store._retire(PREFIX) if store._floors() else []) == 0
    assert (retire(store), retire(store)) == (1100, 0)
    assert all(map(store.mark, ["with data", "at the floor", "other prefix", "other namespace"]))
    assert store.mark(names[-1]) is None


def test_floors_never_decrease_and_highest_match_applies(db):
    store, odd = db.store, PREFIX + "%_ö'\\"
    retire(store, odd, Token.of(9, 0))
    retire(store)
    assert store._raise_floor(PREFIX, Token.of(2, 0), all_upgraded=False) == FLOOR
    assert store._floors() == {PREFIX: FLOOR, odd: Token.of(9, 0)}
    with pytest.raises(StaleToken) as caught:
        store.claim("odd", stamp(8, name="%_ö'\\7"))
    assert caught.value.floor == Token.of(9, 0)
    store.claim("plain", stamp(8, name="xyö'\\7"))


def test_stale_requests_are_rejected_after_retirement(db):
    store, old = db.store, stamp(3, op=1)
    handle, delegate = store.claim("r", old), replace(old, op=None)
    with store.transaction("r", stamp(4, op=1)):
        pass
    assert retire(store) == 1
    for request in [
        lambda: store.claim("r", delegate),
        lambda: store.adopt("r", delegate),
        lambda: store.apply_stamped("r", b"stale", old.later(5)),
        lambda: store.transaction("r", old.later(5)).__enter__(),
        lambda: store.transaction({"a": stamp(6), "r": delegate}).__enter__(),
        lambda: handle.transaction().__enter__(),
        lambda: handle.write(b"stale"),
        handle.read,
        handle.delete,
    ]:
        with pytest.raises(StaleToken) as caught:
            request()
        assert (caught.value.resource, caught.value.floor) == ("r", FLOOR)
    assert (store.mark("r"), store.mark("a")) == (None, None)
    store.claim("r", stamp(5, op=1)).write(b"current")


@pytest.mark.parametrize("mode", list(Mode))
def test_recreated_mark_rejects_stale_readers(db, mode):
    retire(db.store)
    db.store.claim("r", stamp(6, mode=mode))
    assert db.store.mark("r").written == FLOOR - 1
    with pytest.raises(StaleToken):
        db.store.claim("r", stamp(3, mode=Mode.READ))
    db.store.claim("r", stamp(5, mode=Mode.READ))


def test_receiver_matches_floor_test_vectors(db):
    table = json.loads(files("zkfence_receivers").joinpath("admit_vectors.json").read_text("utf-8"))["floor_vectors"]
    unmarked = [each for each in table if each["mark"] is None and not each["data_present"] and each["floor"]]
    assert len(unmarked) > 5
    for number, fields in enumerate(sorted(unmarked, key=lambda each: int(each["floor"]))):
        vector, name, accepted = _vector(fields), f"r{number}", False
        db.store._raise_floor(PREFIX, Token.parse(fields["floor"]), all_upgraded=False)
        with contextlib.suppress(Refused):
            if vector.action is Action.CHANGE:
                with db.store.transaction(name, vector.stamp):
                    accepted = True
            else:
                accepted = bool(db.store.perform(vector.request(name)))
        found, expected = (mark and (mark.token, mark.written) for mark in (db.store.mark(name), vector.after))
        assert (accepted, found) == (vector.verdict is Verdict.ADMITTED, expected), vector.name


OLD_WORKER = """
import sys
from zkfence_receivers import *
import zkfence_receivers
assert zkfence_receivers.__file__.startswith(sys.argv[1])
store = {}
stale, current, reader = map(Stamp.from_json, sys.argv[2:])
for request in [
    lambda: store.claim("r", stale),
    lambda: store.apply_stamped("r", b"stale", stale),
    lambda: store.claim("r", current).read(),
    lambda: store.claim("r", reader),
    lambda: store.claim("new", current).write(b"current"),
]:
    try:
        request()
        print("accepted")
    except ReceiverError:
        print("rejected")
"""


@pytest.mark.slow
def test_floor_is_enforced_for_older_version(db, tmp_path):
    db.store.claim("r", stamp(4))
    assert retire(db.store) == 1
    sources = sources_of("0.2.0", tmp_path)
    stamps = [each.to_json() for each in (stamp(3), stamp(5, op=1), stamp(3, mode=Mode.READ))]
    command = [sys.executable, "-c", OLD_WORKER.format(db.constructor), str(sources), *stamps]
    printed = subprocess.check_output(command, cwd=sources, env=environment_for(sources), text=True)
    assert printed.split() == ["rejected", "rejected", "accepted", "rejected", "accepted"]


@servers
@pytest.mark.parametrize("level", LEVELS[:2])
@pytest.mark.parametrize("had_floor", [False, True])
def test_transaction_with_older_snapshot_cannot_bypass_floor(db, level, had_floor):
    if had_floor:
        retire(db.store, floor=Token.of(2, 0))
    with db.connect() as connection:
        connection.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        connection.cursor().execute(f"SELECT count(*) FROM {db.marks}")
        db.store.claim("r", stamp(4))
        assert retire(db.store) == 1
        with pytest.raises((psycopg.Error, pymysql.Error), match=r"stale token|serialize|changed"):
            db.fence(connection, "r", stamp(3))
        connection.commit()
    assert db.store.mark("r") is None


@servers
@pytest.mark.parametrize("level", LEVELS)
def test_job_blocked_by_mark_deletion_is_checked_against_floor(db, level):
    def stale_job():
        with db.store.transaction("r", stamp(3, op=1), isolation_level=level):
            pass

    db.store.claim("r", stamp(4))
    with ThreadPoolExecutor(1) as executor, db.connect() as deleting:
        deleting.cursor().execute(f"DELETE FROM {db.marks} WHERE resource = 'r'")
        job = executor.submit(stale_job)
        assert wait_until(db.bench.waiting, timeout=60.0)
        db.store._raise_floor(PREFIX, FLOOR, all_upgraded=False)
        deleting.commit()
        with pytest.raises(StaleToken):
            job.result()


@pytest.mark.parametrize("db", ["postgres"], indirect=True)
def test_mark_is_kept_if_data_is_written_after_the_snapshot_of_its_deletion(db):
    handle = db.store.claim("r", stamp(4))
    with ThreadPoolExecutor(1) as executor, db.connect() as pausing:
        # The trigger pauses the DELETE after it has taken its snapshot, and before it locks any row.
        db.bench.sql(
            "CREATE TABLE {}.gate (); CREATE FUNCTION {}.pause() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN LOCK {}.gate; RETURN NULL; END $$; "
            "CREATE TRIGGER pause BEFORE DELETE ON {}.marks EXECUTE FUNCTION {}.pause()"
        )
        pausing.execute(db.bench.qualify("LOCK {}.gate"))
        retired = executor.submit(retire, db.bench.open())
        assert wait_until(db.bench.waiting, timeout=60.0)
        handle.write(b"kept")
        pausing.commit()
        assert retired.result() == 0
    assert db.store.claim("r", stamp(5)).read() == b"kept"


@servers
def test_lost_commit_outcome_is_unknown_if_mark_was_retired(db):
    with Proxy(db.bench.server.port) as proxy:
        with pytest.raises(OutcomeUnknown), db.open_via_proxy(proxy).transaction("r", stamp(4, op=1)):
            proxy.lose_reply("COMMIT", then=lambda: retire(db.store))
        assert (proxy.lost, db.store.mark("r")) == (True, None)
        job = db.open_via_proxy(proxy).transaction("r", stamp(5, op=1))
        with pytest.raises(StoreFailed, match="nothing was changed"), job:
            proxy.lose_request("COMMIT")


@servers
def test_retirement_fails_without_triggers(db):
    db.store.claim("r", stamp(4))
    is_postgres = db.kind == "postgres"
    db.bench.sql("ALTER TABLE {}.marks DISABLE TRIGGER ALL" if is_postgres else "DROP TRIGGER zkfence_floor_update")
    with pytest.raises(StoreFailed, match="migrate"):
        retire(db.store)
    assert db.store.mark("r") is not None
