"""``SqliteHandle.transaction()``: fenced user SQL and the statements that it forbids."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import StaticPool, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.tools.events import capture_events, errors_in
from zkfence_receivers import (
    Mode,
    Outbox,
    OutcomeUnknown,
    ReadOnlyStamp,
    ReceiverError,
    SqliteReceiver,
    StaleToken,
    Stamp,
    StoreBusy,
    StoreFailed,
    Token,
    TransactionEnded,
)
from zkfence_receivers._sqlite import _database
from zkfence_receivers.conformance import Grant
from zkfence_receivers.words import TurnHeld


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


@pytest.fixture
def direct(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a direct connection that bypasses the receiver."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE stock (item INTEGER PRIMARY KEY, amount INTEGER CHECK (amount >= 0))")
        connection.execute("INSERT INTO stock VALUES (1, 10)")
        yield connection


@pytest.fixture
def store(path: Path, direct: sqlite3.Connection) -> Iterator[SqliteReceiver]:
    with SqliteReceiver(path, lock_timeout=0.2) as receiver:
        yield receiver


def amount(direct: sqlite3.Connection) -> int:
    [(found,)] = direct.execute("SELECT amount FROM stock WHERE item = 1").fetchall()
    return int(found)


DECREMENT = "UPDATE stock SET amount = amount - 1 WHERE item = 1"


def test_block_commits_with_mark_and_counts_as_write(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    reader = store.claim("r", Stamp(6, holder="reader", mode=Mode.READ))
    handle = store.claim("r", Stamp(7, op=1))
    with handle.transaction() as connection:
        connection.execute(DECREMENT)
        assert amount(direct) == 10  # Not committed yet.
    assert amount(direct) == 9
    mark = store.mark("r")
    assert mark is not None
    assert (mark.token, mark.written, mark.op) == (7, 7, 2)
    with pytest.raises(StaleToken):
        reader.read()
    handle.write(b"and on")
    assert handle.read() == b"and on"


def test_user_exception_rolls_back_and_propagates(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    before = store.mark("r")
    for error in (RuntimeError("theirs"), KeyboardInterrupt(), sqlite3.OperationalError("theirs")):
        with pytest.raises(type(error)) as caught, handle.transaction() as connection:
            connection.execute(DECREMENT)
            raise error
        assert caught.value is error
        assert (amount(direct), store.mark("r")) == (10, before)
    with pytest.raises(sqlite3.IntegrityError, match="CHECK"), handle.transaction() as connection:
        connection.execute(DECREMENT)
        connection.execute("UPDATE stock SET amount = -1")
    assert (amount(direct), store.mark("r")) == (10, before)
    with handle.transaction() as connection:
        connection.execute(DECREMENT)
    assert amount(direct) == 9


def test_stale_holder_and_reader_cannot_open_transaction(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    zombie = store.claim("r", Stamp(7, op=1))
    store.claim("r", Stamp(8, op=1))
    with pytest.raises(StaleToken), zombie.transaction():
        pytest.fail("the block must not run")
    reader = store.claim("r", Stamp(9, mode=Mode.READ))
    with pytest.raises(ReadOnlyStamp), reader.transaction():
        pytest.fail("the block must not run")


def test_open_transaction_blocks_newer_claim(store: SqliteReceiver, path: Path) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    with SqliteReceiver(path, lock_timeout=0.1) as other:
        with handle.transaction() as connection:
            connection.execute(DECREMENT)
            with pytest.raises(StoreBusy):
                other.claim("r", Stamp(8, op=1))
        other.claim("r", Stamp(8, op=1))


def test_nested_write_raises_but_nested_read_succeeds(store: SqliteReceiver) -> None:
    grant = Grant(7)
    handle = store.claim("r", grant)
    handle.write(b"data")
    within: list[Callable[[], object]] = [
        lambda: handle.write(b"more"),
        handle.delete,
        lambda: store.claim("r", grant),
        lambda: handle.transaction().__enter__(),
    ]
    others: list[Callable[[], object]] = [
        lambda: store.claim("another", Stamp(7, op=1)),
        lambda: store.apply_stamped("another", b"more", Stamp(7, op=1)),
    ]
    with handle.transaction() as connection:
        connection.execute(DECREMENT)
        for attempt in within:
            with pytest.raises(TurnHeld):
                attempt()
        for attempt in others:
            with pytest.raises(ReceiverError, match="inside a transaction"):
                attempt()
        assert handle.read() == b"data"
        assert store.mark("another") is None
    store.claim("another", Stamp(7, op=1)).write(b"after it")


# Ending the transaction early

ENDS: dict[str, Callable[[sqlite3.Connection], object]] = {
    "COMMIT": lambda connection: connection.execute("COMMIT"),
    "END": lambda connection: connection.execute("/* so */ end transaction"),
    "ROLLBACK": lambda connection: connection.execute("ROLLBACK"),
    "BEGIN": lambda connection: connection.execute("BEGIN"),
    "commit()": lambda connection: connection.commit(),
    "rollback()": lambda connection: connection.rollback(),
    "with": lambda connection: connection.__exit__(None, None, None),
    "executescript()": lambda connection: connection.executescript("INSERT INTO stock VALUES (3, 1)"),
    "isolation_level": lambda connection: setattr(connection, "isolation_level", None),
    "OR ROLLBACK": lambda connection: connection.execute("INSERT OR ROLLBACK INTO stock VALUES (1, 1)"),
    "close()": lambda connection: connection.close(),
}


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("suppressed", [True, False])
def test_ending_transaction_manually_raises_and_rolls_back(
    store: SqliteReceiver, direct: sqlite3.Connection, end: str, suppressed: bool
) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    before = store.mark("r")
    error_handling = contextlib.suppress(sqlite3.Error) if suppressed else contextlib.nullcontext()
    driver_errors = {"OR ROLLBACK": sqlite3.IntegrityError, "close()": sqlite3.ProgrammingError}
    expected: type[Exception] = TransactionEnded if suppressed else driver_errors.get(end, TransactionEnded)
    with pytest.raises(expected) as caught, handle.transaction() as connection:
        connection.execute(DECREMENT)
        with error_handling:
            ENDS[end](connection)
        with error_handling:
            connection.execute(DECREMENT)  # Continue with a statement that is already cached.
        with error_handling:
            connection.execute("INSERT INTO stock VALUES (2, 2)")
    if expected is TransactionEnded:
        assert not caught.value.committed
    assert direct.execute("SELECT * FROM stock").fetchall() == [(1, 10)]
    assert store.mark("r") == before
    with handle.transaction() as connection:
        connection.execute(DECREMENT)
    assert amount(direct) == 9


def test_commit_is_detected_after_authorizer_is_removed(store: SqliteReceiver) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    with pytest.raises(TransactionEnded), handle.transaction() as connection:
        connection.set_authorizer(None)
        connection.execute("COMMIT")


FORBIDDEN = [
    "ATTACH ':memory:' AS other",
    "PRAGMA synchronous = OFF",
    "PRAGMA writable_schema = ON",
    "PRAGMA journal_mode = DELETE",
    "UPDATE zkfence_marks SET token = 1",
    "DELETE FROM ZKFENCE_Marks",
    "INSERT INTO zkfence_data VALUES ('r', 'x')",
    "DROP TABLE zkfence_data",
    "ALTER TABLE zkfence_data RENAME TO mine",
    "CREATE TRIGGER mine AFTER UPDATE ON zkfence_marks BEGIN SELECT 1; END",
    "CREATE TEMP TRIGGER mine AFTER UPDATE ON zkfence_marks BEGIN SELECT 1; END",
    "CREATE TEMP TABLE zkfence_marks (resource)",
    "CREATE INDEX mine ON zkfence_marks (token)",
]


@pytest.mark.parametrize("statement", FORBIDDEN)
def test_statements_that_bypass_fencing_are_denied(
    store: SqliteReceiver, direct: sqlite3.Connection, statement: str
) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    before = store.mark("r"), direct.execute("SELECT name, sql FROM sqlite_master").fetchall()
    with pytest.raises(StoreFailed, match=r"block (changed|attached)"), handle.transaction() as connection:
        connection.execute(DECREMENT)
        with contextlib.suppress(sqlite3.Error):
            connection.execute(statement)
    assert (store.mark("r"), direct.execute("SELECT name, sql FROM sqlite_master").fetchall()) == before
    assert amount(direct) == 10


def test_user_trigger_cannot_modify_marks(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    direct.execute("CREATE TRIGGER mine AFTER UPDATE ON stock BEGIN DELETE FROM zkfence_marks; END")
    handle = store.claim("r", Stamp(7, op=1))
    with pytest.raises(StoreFailed, match="own tables"), handle.transaction() as connection:
        connection.execute(DECREMENT)
    assert store.mark("r") is not None


def test_ddl_savepoints_and_safe_pragmas_are_allowed(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    handle.write(b"data")
    with handle.transaction() as connection:
        connection.execute("CREATE TABLE more (id INTEGER PRIMARY KEY, item REFERENCES stock)")
        connection.execute("CREATE INDEX ours ON more (item)")
        connection.execute("ALTER TABLE more ADD COLUMN name TEXT")
        connection.executemany("INSERT INTO more (item, name) VALUES (?, ?)", [(1, "one"), (1, "two")])
        connection.execute("SAVEPOINT here")
        connection.execute("DELETE FROM more")
        connection.execute("ROLLBACK TO here")
        connection.execute("RELEASE here")
        connection.execute("PRAGMA defer_foreign_keys = ON")
        assert [row[1] for row in connection.execute("PRAGMA table_info('more')")] == ["id", "item", "name"]
        assert connection.execute("SELECT data FROM zkfence_data").fetchall() == [(b"data",)]
        connection.execute("CREATE TEMP TABLE mine (x)")
    assert direct.execute("SELECT name FROM more ORDER BY id").fetchall() == [("one",), ("two",)]
    with handle.transaction() as connection, pytest.raises(sqlite3.OperationalError, match="no such table"):
        connection.execute("SELECT * FROM mine")  # Each block uses a new connection.


def test_on_connect_configures_connection(path: Path, direct: sqlite3.Connection) -> None:
    def prepare(connection: sqlite3.Connection) -> None:
        connection.execute("PRAGMA foreign_keys = ON")
        connection.execute("PRAGMA synchronous = OFF")  # The receiver overrides this.
        connection.row_factory = sqlite3.Row

    with SqliteReceiver(path, on_connect=prepare) as store:
        handle = store.claim("r", Stamp(7, op=1))
        with handle.transaction() as connection:
            assert connection.execute("SELECT amount FROM stock").fetchone()["amount"] == 10
            assert connection.execute("PRAGMA synchronous").fetchone()[0] == 3
            connection.execute("CREATE TABLE more (item REFERENCES stock)")
            with pytest.raises(sqlite3.IntegrityError):
                connection.execute("INSERT INTO more VALUES (99)")


@pytest.mark.parametrize(
    ("attribute", "value"),
    [
        ("row_factory", lambda cursor, row: dict(zip([column[0] for column in cursor.description], row, strict=True))),
        ("text_factory", bytes),
    ],
)
def test_row_and_text_factories_do_not_affect_receiver(
    path: Path, direct: sqlite3.Connection, attribute: str, value: object
) -> None:
    with SqliteReceiver(path, on_connect=lambda connection: setattr(connection, attribute, value)) as store:
        handle = store.claim("r", Stamp(7, op=1))
        handle.write(b"data")
        with handle.transaction() as connection:
            assert getattr(connection, attribute) is value
            connection.execute(DECREMENT)
        assert amount(direct) == 9


def test_deferred_constraint_violation_fails_without_changes(path: Path, direct: sqlite3.Connection) -> None:
    direct.execute("CREATE TABLE more (item REFERENCES stock DEFERRABLE INITIALLY DEFERRED)")
    with SqliteReceiver(path, on_connect=lambda connection: connection.execute("PRAGMA foreign_keys = ON")) as store:
        handle = store.claim("r", Stamp(7, op=1))
        before = store.mark("r")
        with pytest.raises(StoreFailed, match="FOREIGN KEY"), handle.transaction() as connection:
            connection.execute(DECREMENT)
            connection.execute("INSERT INTO more VALUES (99)")
        assert (amount(direct), store.mark("r")) == (10, before)
        with handle.transaction() as connection:
            connection.execute(DECREMENT)
        assert amount(direct) == 9


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_restarted_transaction_is_detected_even_without_authorizer(
    store: SqliteReceiver, path: Path, direct: sqlite3.Connection, end: str
) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    outcome = OutcomeUnknown if end == "COMMIT" else TransactionEnded
    with pytest.raises(outcome), handle.transaction() as connection:
        connection.execute(DECREMENT)
        connection.set_authorizer(None)
        connection.execute(end)
        with SqliteReceiver(path) as other:
            other.claim("r", Stamp(20, op=1))
        connection.execute("BEGIN")
        connection.execute(DECREMENT)
    mark = store.mark("r")
    assert mark is not None
    assert (mark.token, amount(direct)) == (20, 9 if end == "COMMIT" else 10)


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_transaction_ended_reports_whether_block_committed(
    store: SqliteReceiver, direct: sqlite3.Connection, end: str
) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    with pytest.raises(TransactionEnded) as caught, handle.transaction() as connection:
        connection.execute(DECREMENT)
        connection.set_authorizer(None)
        connection.execute(end)
    assert caught.value.committed is (end == "COMMIT")
    assert amount(direct) == (9 if end == "COMMIT" else 10)


def test_autocommit_from_on_connect_does_not_hide_a_rollback(path: Path, direct: sqlite3.Connection) -> None:
    with SqliteReceiver(path, on_connect=lambda connection: setattr(connection, "autocommit", True)) as store:
        with pytest.raises(TransactionEnded), store.transaction("r", Stamp(7, op=1)) as connection:
            connection.execute(DECREMENT)
            connection.rollback()
        with store.transaction("r", Stamp(8, op=1)) as connection:
            connection.execute(DECREMENT)
    assert amount(direct) == 9


def test_transaction_opened_in_on_connect_is_rejected(path: Path, direct: sqlite3.Connection) -> None:
    with SqliteReceiver(path, on_connect=lambda connection: connection.execute("BEGIN")) as store:
        handle = store.claim("r", Stamp(7, op=1))
        with pytest.raises(ValueError, match="on_connect"), handle.transaction():
            pytest.fail("the block must not run")
        handle.write(b"data")


def test_io_error_on_commit_raises_outcome_unknown(
    path: Path, direct: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FailingConnection(_database.Connection):
        def execute(self, statement: str, *values: object) -> sqlite3.Cursor:
            if statement == "COMMIT":
                raise sqlite3.OperationalError("disk I/O error")
            return super().execute(statement, *values)  # type: ignore[arg-type]

    with SqliteReceiver(path) as store:
        handle = store.claim("r", Stamp(7, op=1))
        monkeypatch.setattr(_database, "Connection", FailingConnection)
        with pytest.raises(OutcomeUnknown), handle.transaction() as connection:
            connection.execute(DECREMENT)


class Base(DeclarativeBase):
    pass


class Stock(Base):
    __tablename__ = "stock"
    item: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int]


@contextlib.contextmanager
def session_of(connection: sqlite3.Connection) -> Iterator[Session]:
    """Yield a SQLAlchemy session that joins the block's transaction and uses savepoints to commit and roll back."""
    engine = create_engine("sqlite://", creator=lambda: connection, poolclass=StaticPool, skip_autocommit_rollback=True)
    with engine.connect() as outer:
        outer.begin()
        with Session(outer, join_transaction_mode="create_savepoint") as session:
            yield session


def test_sqlalchemy_session_joins_transaction(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    with handle.transaction() as connection, session_of(connection) as session:
        assert session.scalars(select(Stock.amount)).all() == [10]
        session.add(Stock(item=2, amount=20))
        session.commit()
        session.add(Stock(item=3, amount=30))
        session.flush()
        session.rollback()
        with session.begin_nested():
            session.add(Stock(item=4, amount=40))
        session.commit()
        assert direct.execute("SELECT item FROM stock").fetchall() == [(1,)]  # Not visible until the block exits.
    assert direct.execute("SELECT * FROM stock ORDER BY item").fetchall() == [(1, 10), (2, 20), (4, 40)]
    with pytest.raises(RuntimeError), handle.transaction() as connection, session_of(connection) as session:
        session.add(Stock(item=5, amount=50))
        session.commit()
        raise RuntimeError
    assert direct.execute("SELECT count(*) FROM stock").fetchall() == [(3,)]


def test_sqlalchemy_session_commit_raises_transaction_ended(store: SqliteReceiver, direct: sqlite3.Connection) -> None:
    handle = store.claim("r", Stamp(7, op=1))
    with pytest.raises(TransactionEnded, match="executed COMMIT"), handle.transaction() as connection:
        engine = create_engine(
            "sqlite://", creator=lambda: connection, poolclass=StaticPool, skip_autocommit_rollback=True
        )
        with Session(engine) as session:
            session.add(Stock(item=2, amount=20))
            session.commit()
    assert direct.execute("SELECT count(*) FROM stock").fetchall() == [(1,)]


@pytest.mark.parametrize("statement", ["ANALYZE", "PRAGMA optimize", "PRAGMA optimize = 0x10002"])
def test_statistics_are_collected_only_for_user_tables(
    store: SqliteReceiver, direct: sqlite3.Connection, statement: str
) -> None:
    store._raise_floor("retired/", Token(3), all_upgraded=True)
    handle = store.claim("r", Stamp(7, op=1))
    handle.write(b"data")
    with handle.transaction() as connection:
        Outbox(store).add(connection, "r", b"entry")
        connection.execute("CREATE INDEX by_amount ON stock (amount)")
        # Before SQLite 3.46, PRAGMA optimize considers only tables whose queries could have used statistics.
        connection.execute("SELECT * FROM stock WHERE amount = 10").fetchall()
        connection.execute("SELECT * FROM zkfence_outbox WHERE resource = 'r' AND due IS NOT NULL").fetchall()
        connection.execute(statement)
    assert direct.execute("SELECT DISTINCT tbl FROM sqlite_stat1").fetchall() == [("stock",)]


UNFINISHED: dict[str, Callable[[sqlite3.Connection], object]] = {
    "RETURNING": lambda connection: connection.execute("UPDATE notes SET body = x'01' RETURNING rowid"),
    "blob": lambda connection: connection.blobopen("notes", "body", 1),
}


@pytest.mark.parametrize("kind", UNFINISHED)
def test_unfinished_statement_is_reported_and_rolled_back(
    store: SqliteReceiver, direct: sqlite3.Connection, kind: str
) -> None:
    direct.execute("CREATE TABLE notes AS SELECT x'00' AS body")
    with pytest.raises(TransactionEnded, match="in progress") as caught, store.transaction("r", Grant(7)) as connection:
        connection.execute(DECREMENT)
        unfinished = UNFINISHED[kind](connection)
    assert not caught.value.committed
    assert (amount(direct), store.mark("r")) == (10, None)
    store.claim("r", Grant(8))  # The statement still exists, but no longer locks the database.
    del unfinished
    assert direct.execute("SELECT body FROM notes").fetchall() == [(b"\0",)]


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_unfinished_statement_does_not_hide_that_block_ended_its_transaction(
    store: SqliteReceiver, direct: sqlite3.Connection, end: str
) -> None:
    with pytest.raises(TransactionEnded, match=end) as caught, store.transaction("r", Grant(7)) as connection:
        connection.execute(DECREMENT)
        connection.set_authorizer(None)
        connection.execute(end)
        connection.execute("BEGIN")
        _unfinished = connection.execute(f"{DECREMENT} RETURNING item")
    assert caught.value.committed is (end == "COMMIT")
    assert amount(direct) == (9 if end == "COMMIT" else 10)


def test_transactions_emit_events(store: SqliteReceiver) -> None:
    old, new = store.claim("r", Grant(7)), store.claim("r", Grant(8))
    with capture_events() as heard:
        with new.transaction():
            pass
        with pytest.raises(StaleToken), old.transaction():
            pass
    assert errors_in(heard) == [None, StaleToken]
