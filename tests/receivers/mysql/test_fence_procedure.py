"""The ``zkfence_fence`` stored procedure, which applies the admission rule on the server."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib.resources import files

import pymysql
import pytest
import sqlalchemy

from tests.tools.waiting import eventually
from zkfence_receivers import Mark, MySQLReceiver, StaleToken, Stamp, TransactionEnded
from zkfence_receivers.conformance import Grant
from zkfence_receivers.conformance._grant import stamp
from zkfence_receivers.words import Action, digest_of

from .tools.guard import account, client, error_number, fence, rejected, run

TABLE = json.loads(files("zkfence_receivers").joinpath("admit_vectors.json").read_text(encoding="utf-8"))
CALL = "CALL zkfence_fence(%s, %s)"
PUT = "REPLACE INTO zkfence_resources (resource, mark, data) VALUES ('r', %s, %s)"


@pytest.fixture
def store(bench):
    store = bench.open()
    store.migrate(routines=True)
    return store


@pytest.fixture
def caller(bench, store):
    with bench.connect() as connection:
        yield connection


def outcome(connection, resource, text):
    """Call the procedure and return its error number, or 0 on success.

    The transaction is committed even on failure, to simulate a caller that ignores errors.
    """
    try:
        run(connection, CALL, resource, text)
    except pymysql.OperationalError as error:
        return error.args[0]
    finally:
        connection.commit()
    return 0


def test_procedure_matches_all_change_vectors(bench, store, caller):
    vectors = [each for each in TABLE["vectors"] if each["action"] in ("write", "delete", "change")]
    assert len(vectors) > 100
    for vector in vectors:

        def text_of(mark, vector=vector):  # The procedure has no payload, so its digest is constant.
            return mark and json.dumps(mark).replace(vector["digest"], digest_of(Action.CHANGE, b""))

        bench.sql(PUT, text_of(vector["mark"]), "data" if vector["data_present"] else None)
        expected = 0 if vector["verdict"] == "admitted" else error_number(vector["verdict"])
        assert outcome(caller, "r", json.dumps(vector["stamp"])) == expected, vector["name"]
        after = vector["after"] and Mark.from_json(text_of(vector["after"]), "r")
        if vector["action"] == "delete" and not expected and "op" in vector["stamp"]:
            after = replace(after, reply=b"")
        assert store.mark("r") == after, vector["name"]


def test_invalid_names_and_stamps_change_nothing(bench, caller):
    valid = json.loads(stamp(7).to_json())
    changes = [
        *({"token": token} for token in [*TABLE["invalid_tokens"], 7, None, ["7"]]),
        *({"op": op} for op in (0, -1, 1.0, "1", True, 2**53, 10**30)),
        *({key: value} for key in ("lock", "holder") for value in (None, 1, ["a"], "é" * 513, "\ud83d")),
        *({"mode": mode} for mode in ("WRITE", "write ", "", None)),
        *({"v": version} for version in (2, "1", 1.0, True, None)),
        {"extra": 1},
    ]
    texts = [None, "", "7", "[]", "{}", "null", "{", '{"v":1}', '{"token":"7"}', '{"v":1,"token":"7"} x']
    for text in texts + [json.dumps(valid | change) for change in changes]:
        assert outcome(caller, "r", text) == error_number("invalid"), text
    for name in (None, "", "é" * 128, "x" * 70000):
        assert outcome(caller, name, json.dumps(valid)) == error_number("invalid")
    assert bench.sql("SELECT * FROM zkfence_resources") == ()
    assert outcome(caller, "x" * 255, '{"token": "7", "v": 1, "op": null}') == 0


def test_corrupt_marks_are_rejected_and_preserved(bench, caller):
    valid = json.loads(Mark(7, 7).to_json())
    changes = [{"v": 2}, {"token": 7}, {"written": "8"}, {"op": -1}, {"lock": None}, {"reply": 1}, {"extra": 1}]
    for text in ["", "null", "{}", "junk", *(json.dumps(valid | change) for change in changes)]:
        bench.sql(PUT, text, None)
        assert outcome(caller, "r", Stamp(9).to_json()) == error_number("mark-corrupt"), text
        assert bench.sql("SELECT mark FROM zkfence_resources") == ((text.encode(),),)


@pytest.mark.parametrize(("charset", "mode"), [("utf8mb4", "TRADITIONAL"), ("latin1", "ANSI,NO_BACKSLASH_ESCAPES")])
def test_names_are_compared_as_bytes(bench, charset, mode):
    store = bench.open(lambda: bench.connect(charset=charset, sql_mode=mode))
    store.migrate(routines=True)
    names = ["a", "A", "a ", "ä", "a\0", "'\\\"%\n", *(["😀", "😁"] if charset == "utf8mb4" else [])]
    with bench.connect(charset=charset, sql_mode=mode) as connection:
        for token, name in zip(range(20, 0, -1), names, strict=False):
            fence(connection, name, token, lock=f"n/{name}", holder=name)
            connection.commit()
            assert store.mark(name) == Mark(token, token, f"n/{name}", name)
        for name in names[1:]:
            with rejected("wrong-lock"):
                fence(connection, "a", 21, lock=f"n/{name}")
            with rejected("token-collision"):
                fence(connection, "a", 20, lock="n/a", holder=name)


def test_procedure_and_receiver_fence_each_other(store, caller):
    old = store.claim("r", Grant(7))
    old.write(b"kept")
    fence(caller, "r", 8)
    caller.rollback()
    old.write(b"kept")
    fence(caller, "r", 8)
    caller.commit()
    with pytest.raises(StaleToken):
        old.write(b"stale")
    assert store.claim("r", Grant(9)).read() == b"kept"
    with rejected("stale-token"):
        fence(caller, "r", 8)


def test_autocommit_is_rejected_but_begin_is_accepted(bench, store):
    with rejected("autocommit"):
        fence(bench.connection, "r", 7)
    assert store.mark("r") is None
    bench.sql("BEGIN")
    bench.sql("SAVEPOINT mine")
    fence(bench.connection, "r", 7)
    bench.sql("RELEASE SAVEPOINT mine")
    bench.sql("COMMIT")
    assert store.mark("r").written == 7


def test_durability_is_checked_unless_asserted(bench, caller):
    with bench.setting("innodb_flush_log_at_trx_commit", 2):
        with rejected("unsafe-store"):
            fence(caller, "r", 7)
        run(caller, "SET @zkfence_durability = 'asserted'")
        fence(caller, "r", 7)
        caller.commit()
    with bench.setting("read_only", 1), rejected("unsafe-store"):
        fence(caller, "r", 7)


def test_execute_privilege_suffices_and_survives_migration(bench, store):
    with account(bench, "EXECUTE ON PROCEDURE zkfence_fence") as login, bench.connect(**login) as connection:
        store.migrate(routines=True)
        fence(connection, "r", 7)
        connection.commit()
        with pytest.raises(pymysql.OperationalError, match="denied"):
            run(connection, "DELETE FROM zkfence_resources")
    assert store.mark("r").token == 7


@pytest.mark.parametrize("exists", [False, True])
def test_waiting_caller_is_checked_against_latest_mark(bench, store, caller, exists):
    if exists:
        store.claim("r", Grant(6))
    with bench.connect() as other, ThreadPoolExecutor() as pool:
        fence(caller, "r", 8)
        waiting = pool.submit(outcome, other, "r", stamp(7).to_json())
        eventually(bench.waiting, "the older caller waits")
        caller.commit()
        assert waiting.result() == error_number("stale-token")


def test_racing_callers_commit_in_token_order(bench, store):
    bench.sql("CREATE TABLE history (id serial, resource integer, token integer)")
    start = threading.Barrier(4)

    def work(token):
        with bench.connect() as connection:
            for resource in range(25):
                start.wait(60)
                try:
                    fence(connection, str(resource), token)
                    run(connection, "INSERT INTO history VALUES (NULL, %s, %s)", resource, token)
                except pymysql.OperationalError as error:
                    assert error.args[0] == error_number("stale-token")  # noqa: PT017
                connection.commit()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(1, 5)))
    history = list(bench.sql("SELECT resource, token FROM history ORDER BY resource, id"))
    assert history == sorted(history)
    assert {store.mark(str(resource)).token for resource in range(25)} == {4}


@pytest.mark.parametrize("exists", [False, True])
def test_fence_fails_if_snapshot_predates_latest_claim(bench, store, caller, exists):
    if exists:
        store.claim("r", Grant(6))
    run(caller, "SELECT * FROM numbers")
    store.claim("r", Grant(7))
    with pytest.raises(pymysql.OperationalError, match="1020"):
        fence(caller, "r", 8)
    caller.rollback()
    fence(caller, "r", 8)


def test_stalled_caller_is_disconnected(bench, store, caller):
    run(caller, "SET @zkfence_idle_timeout = 1")
    run(caller, f"CALL zkfence_fence('r', '{stamp(7).to_json()}')")
    assert store.claim("r", Grant(8)).read() is None
    with pytest.raises(pymysql.OperationalError):
        caller.commit()
    assert store.mark("r").written is None


def test_zkfence_end_restores_session_timeouts(caller):
    timeouts = "SHOW SESSION VARIABLES LIKE '%timeout'"
    run(caller, "SET wait_timeout = 777, net_write_timeout = 78")
    before = run(caller, timeouts)
    fence(caller, "a", 7)
    fence(caller, "b", 7)
    caller.commit()
    assert run(caller, timeouts) != before
    for _ in range(2):
        run(caller, "CALL zkfence_end()")
        assert run(caller, timeouts) == before


def test_fence_waits_for_transaction_block_even_after_implicit_commit(bench):
    database = f"{bench.database}%é`"  # The database name is part of the GET_LOCK name.
    quoted = f"`{database}``"
    bench.sql(f"CREATE DATABASE {quoted}")
    try:
        with (
            MySQLReceiver(lambda: bench.server.connect(database=database)) as store,
            bench.server.connect(database=database, init_command="SET innodb_lock_wait_timeout = 1") as caller,
        ):
            store.migrate(routines=True)
            with pytest.raises(TransactionEnded), store.claim("é", Grant(7)).transaction() as connection:  # noqa: PT012
                connection.begin()
                assert outcome(caller, "é", stamp(8).to_json()) == 1205
            assert outcome(caller, "é", stamp(8).to_json()) == 0
    finally:
        bench.sql(f"DROP DATABASE {quoted}")


def test_exported_migration_runs_in_cli_and_driver(bench):
    script = MySQLReceiver.migration(routines=True)
    assert client(bench, script=script).stderr == ""
    for statement in script.split("$$\n")[1:-1] + MySQLReceiver.protect_sql("numbers", resource="a :b{n}").splitlines():
        assert not sqlalchemy.text(statement).compile().params  # Alembic's op.execute() parses SQL this way.
        bench.sql(statement)
    call = "BEGIN; CALL zkfence_fence('r', '{}'); COMMIT;"
    done = client(bench, script=call.format(stamp(8).to_json()) + call.format(stamp(7).to_json()))
    assert "31002 (ZK002)" in done.stderr
