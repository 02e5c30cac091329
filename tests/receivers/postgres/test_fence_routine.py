"""``SELECT zkfence.fence(resource, stamp)``: the admission rule for clients without a receiver."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib.resources import files

import psycopg
import pytest

from zkfence_receivers import Mark, PostgresReceiver, StaleToken, Stamp
from zkfence_receivers._postgres._schema import Tables, to_ascii
from zkfence_receivers.testing import LocalPgBouncer, LocalPostgres
from zkfence_receivers.words import Action, digest_of

from .tools.bench import Bench, Grant
from .tools.guard import fence, fenced, rejected, stamp

VECTORS = json.loads(files("zkfence_receivers").joinpath("admit_vectors.json").read_text(encoding="utf-8"))
SQLSTATES = {
    "admitted": None,
    "stale-token": "ZK002",
    "token-collision": "ZK003",
    "out-of-order": "ZK004",
    "wrong-namespace": "ZK005",
    "wrong-lock": "ZK006",
    "read-only": "ZK007",
    "unfenced": "ZK008",
    "duplicate": "ZK009",
}


def mark_in(vector: dict, key: str) -> Mark | None:
    """Return the vector's mark, with the request digest replaced by the routine's empty-payload digest."""
    if vector[key] is None:
        return None
    mark = Mark.from_json(json.dumps(vector[key]), "r")
    return replace(mark, digest=digest_of(Action.CHANGE, b"")) if mark.digest == vector["digest"] else mark


def test_routine_matches_all_change_vectors(bench: Bench) -> None:
    store, verdicts = bench.open(), set()
    for number, vector in enumerate(VECTORS["vectors"]):
        if vector["action"] not in ("write", "delete", "change"):
            continue
        resource, sqlstate = f"r{number}", None
        if mark := mark_in(vector, "mark"):
            bench.sql(
                "INSERT INTO {}.marks VALUES (%s, 1, %s, %s, %s, %s, %s, %s, %s)",
                *(resource, int(mark.token), mark.written and int(mark.written), to_ascii(mark.lock)),
                *(to_ascii(mark.holder), mark.op, mark.digest, mark.reply),
            )
        if vector["data_present"]:
            bench.sql("INSERT INTO {}.data VALUES (%s, '')", resource)
        try:
            fence(bench, resource, json.dumps(vector["stamp"]))
        except psycopg.Error as error:
            sqlstate = error.sqlstate
        expected = SQLSTATES[vector["verdict"]], mark_in(vector, "after")
        if "\0" in vector["stamp"]["lock"] + vector["stamp"]["holder"]:  # PostgreSQL's JSON cannot contain NUL
            expected = "ZK010", mark
        assert (sqlstate, store.mark(resource)) == expected, vector["name"]
        verdicts.add(vector["verdict"])
    assert verdicts == set(SQLSTATES)


def test_invalid_input_is_rejected_without_side_effects(bench: Bench) -> None:
    valid = {"v": 1, "token": "7"}
    changes = [{"token": token} for token in (*VECTORS["invalid_tokens"], 7, None)]
    changes += [{"op": op} for op in (0, -1, 2**53, 2**64, 1.0, "1", True, [])]
    changes += [{key: value} for key in ("lock", "holder") for value in (None, 7, "é" * 513)]
    changes += [{"v": 2}, {"v": "1"}, {"v": 1.0}, {"mode": "exclusive"}, {"mode": None}, {"other": 1}]
    texts = [None, "", "7", "null", "[]", "{", '"7"', '{"v": 1}', '{"token": "7"}', repr(stamp(7))]
    for text in texts + [json.dumps(valid | change) for change in changes]:
        with rejected("ZK010", "to_json"):
            fence(bench, "r", text)
    for resource in (None, "", "é" * 128):
        with rejected("ZK010"):
            fence(bench, resource, stamp(7))
    for option in ("idle_timeout => '0 s'", "idle_timeout => NULL", "durability => 'none'"):
        with rejected("22023"):
            fence(bench, "r", stamp(7), more=f", {option}")
    assert bench.sql("SELECT * FROM {}.marks") == []
    fence(bench, "r", json.dumps(valid))


@pytest.mark.parametrize("damage", ["v = 2", "token = 0, written = NULL", "written = 9", "op = -1"])
def test_corrupt_mark_rejects_newer_token(bench: Bench, damage: str) -> None:
    fence(bench, "r", stamp(7))
    bench.sql(f"UPDATE {{}}.marks SET {damage}")
    with rejected("ZK011"):
        fence(bench, "r", stamp(10))


def test_fence_raises_if_trigger_skips_mark_update(bench: Bench) -> None:
    fence(bench, "r", stamp(7))
    bench.sql("CREATE FUNCTION {}.skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
    bench.sql("CREATE TRIGGER skip BEFORE UPDATE ON {}.marks FOR EACH ROW EXECUTE FUNCTION {}.skip()")
    with rejected("ZK011"):
        fence(bench, "r", stamp(8))


def test_routine_and_receiver_fence_each_other_for_any_name(bench: Bench) -> None:
    store = bench.open()
    for name in ("r", "größe 100%", "a%2Fb", "line\nbreak\x7f", "'\\\"", "😀" * 63):
        lock = f"{name}/{name}"
        older = store.claim(name, stamp(7, lock=lock, holder=name))
        with bench.connection.transaction():
            fence(bench, name, stamp(7, lock=lock, holder=name))
            held = "SELECT classid::bigint << 32 | objid::bigint FROM pg_locks WHERE pid = pg_backend_pid() AND "
            assert bench.sql(held + "locktype = 'advisory'") == [(Tables(bench.schema).advisory_key(name),)]
        fence(bench, name, stamp(8, lock=lock))
        with pytest.raises(StaleToken):
            older.write(b"late")
        store.claim(name, stamp(9, lock=lock))
        with rejected("ZK002"):
            fence(bench, name, stamp(8, lock=lock))


def test_numbered_stamp_allows_only_one_commit(bench: Bench) -> None:
    with bench.connection.transaction(force_rollback=True):
        fence(bench, "r", stamp(7, op=2))
    with bench.connection.transaction():
        fence(bench, "r", stamp(7, op=2))
        fence(bench, "r", stamp(7, op=2))
    fence(bench, "r", stamp(7))
    with rejected("ZK009"):
        fence(bench, "r", stamp(7, op=2))
    with rejected("ZK004"):
        fence(bench, "r", stamp(7, op=1))


def test_rejected_transaction_cannot_commit(bench: Bench) -> None:
    fence(bench, "r", stamp(8))
    with bench.server.connect() as connection:
        bench.add(connection, 1)
        with rejected("ZK002", "'r': stale token"):
            fence(bench, "r", stamp(7), connection)
        connection.commit()
    assert bench.rows == []


@pytest.mark.parametrize("marked", [False, True], ids=["first use", "existing mark"])
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_stale_call_fails_after_waiting_for_newer_holder(bench: Bench, level: str, marked: bool) -> None:
    if marked:
        fence(bench, "r", stamp(7))
    with bench.server.connect() as older, bench.server.connect() as newer, ThreadPoolExecutor() as threads:
        fence(bench, "r", stamp(8), newer)
        older.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        waiting = threads.submit(fence, bench, "r", stamp(7), older)
        bench.wait_for_blocked_session()
        newer.commit()
        with rejected("ZK002" if level == "READ COMMITTED" else "40001"):
            waiting.result()
        older.rollback()


def test_server_terminates_idle_caller(bench: Bench) -> None:
    stalled = bench.server.connect()
    stalled.execute(
        bench.qualify("SELECT {}.fence('r', '%s', idle_timeout => '50 ms'); INSERT INTO {}.rows VALUES (1)")
        % stamp(7).to_json()
    )
    with fenced(bench, "r", token=8):
        assert bench.rows == []
    with pytest.raises(psycopg.Error):
        stalled.commit()
    stalled.close()


@pytest.mark.usefixtures("long_timeouts_after_termination")
def test_next_claim_terminates_caller_stalled_in_copy(bench: Bench) -> None:
    stalled = bench.server.connect()
    fence(bench, "r", stamp(7), stalled)
    stalled.pgconn.exec_(bench.qualify("COPY {}.rows FROM STDIN").encode())
    bench.open(lock_timeout=0.5, idle_timeout=0.01).claim("r", Grant(8))
    stalled.close()


@pytest.mark.slow
def test_settings_are_transaction_local_behind_pooler(bench: Bench) -> None:
    show = "SELECT current_setting('idle_in_transaction_session_timeout'), current_setting('synchronous_commit')"
    bench.open().protect(bench.qualify("{}.rows"), resource="r")
    with (
        LocalPgBouncer(bench.server, config={"default_pool_size": 1}) as pooler,
        psycopg.connect(pooler.dsn, prepare_threshold=None) as first,
        psycopg.connect(pooler.dsn, autocommit=True, prepare_threshold=None) as second,
    ):
        second.execute("SET synchronous_commit = off")
        fence(bench, "r", stamp(7), first)
        assert first.execute(show).fetchone() == ("10s", "on")
        bench.add(first, 1)
        first.commit()
        assert second.execute(show).fetchone() == ("0", "off")
        with rejected():
            bench.add(second, 2)
        with rejected("ZK002"):
            fence(bench, "r", stamp(6), second)
    assert bench.rows == [1]


def test_role_needs_only_execute_and_cannot_hijack_search_path(bench: Bench) -> None:
    bench.open().protect(bench.qualify("{}.rows"), resource="r")
    fence(bench, "r", stamp(7))
    bench.sql("CREATE ROLE {}; GRANT USAGE, CREATE ON SCHEMA {} TO {}; GRANT INSERT ON {}.rows TO {}; SET ROLE {}")
    for statement in ("SELECT {}.fence('r', '')", "SELECT {}.bypass()", "UPDATE {}.marks SET token = 1"):
        with rejected("42501"):
            bench.sql(statement)
    bench.sql("RESET ROLE; GRANT EXECUTE ON FUNCTION {}.fence TO {}")
    bench.open().migrate()
    bench.sql("SET ROLE {}; SET search_path = {}, pg_catalog")
    bench.sql("CREATE FUNCTION current_setting(text, boolean) RETURNS text LANGUAGE sql AS 'SELECT (1 / 0)::text'")
    with rejected():
        bench.add(bench.connection, 1)
    with fenced(bench, "r", token=8):
        bench.add(bench.connection, 1)


@pytest.mark.slow
def test_non_durable_server_is_rejected_unless_asserted() -> None:
    call, text = "SELECT zkfence.fence('r', %s{})", Stamp(7).to_json()
    with LocalPostgres(config={"fsync": "off"}) as server, server.connect(autocommit=True) as connection:
        connection.execute(PostgresReceiver.migration())
        with rejected("ZK012", "asserted"):
            connection.execute(call.format(""), [text])
        connection.execute(call.format(", durability => 'asserted'"), [text])
