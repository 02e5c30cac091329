"""What an outbox has to heed on MariaDB and MySQL alone. Everything else: ``tests/receivers/outbox``."""

from __future__ import annotations

import pytest

from zkfence_receivers import Outbox, OutboxEntry, ReceiverError, StoreFailed, TransactionEnded, UnsafeStore

from ..outbox.test_outbox import Term
from ..postgres.tools.bench import Grant
from .tools.bench import Bench, add


def test_an_entry_is_refused_after_the_block_has_committed_by_itself(bench: Bench) -> None:
    store = bench.open()
    with pytest.raises(TransactionEnded), store.claim("r", Grant(7)).transaction() as connection:  # noqa: PT012
        add(connection, 1)
        connection.commit()
        with pytest.raises(ReceiverError, match="not in a transaction"):
            Outbox(store).add(connection, "r", b"mail")
    assert bench.sql("SELECT body FROM zkfence_outbox") == ()


def test_an_entry_finds_its_table_when_the_block_has_gone_to_another_database(bench: Bench) -> None:
    store = bench.open()
    with store.claim("r", Grant(7)).transaction() as connection:
        connection.select_db("mysql")
        Outbox(store).add(connection, "r", b"mail")
    assert bench.sql("SELECT body FROM zkfence_outbox") == ((b"mail",),)


def test_a_server_that_takes_no_writes_for_a_while_is_waited_for(bench: Bench) -> None:
    store, calls = bench.open(), []
    with store.claim("r", Grant(7)).transaction() as connection:
        Outbox(store).add(connection, "r", b"mail")

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        bench.sql("SET GLOBAL read_only = 1")  # as where another server takes over

    class MendingTerm(Term):
        def lasts(self, seconds: float = 0.0) -> bool:
            [(read_only,)] = bench.sql("SELECT @@read_only")
            bench.sql("SET GLOBAL read_only = 0")
            return bool(read_only) or super().lasts(seconds)

    with bench.setting("read_only", 0):
        Outbox(store).relay([MendingTerm(1)], send)
    with bench.setting("read_only", 1), pytest.raises(UnsafeStore, match="Connect to the primary"):
        Outbox(store).relay([], send)
    assert calls == [b"mail"]
    assert bench.sql("SELECT tries FROM zkfence_outbox WHERE sent IS NOT NULL") == ((1,),)


def test_a_user_who_may_only_read_the_outbox_is_told_before_anything_is_sent(bench: Bench) -> None:
    reader = bench.database
    bench.sql(f"CREATE USER {reader} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON zkfence_resources TO {reader}")
    bench.sql(f"GRANT SELECT ON zkfence_outbox TO {reader}")
    store = bench.open(lambda: bench.connect(user=reader, password="secret"))

    with pytest.raises(StoreFailed, match="outbox on zkfence_outbox"):
        Outbox(store).relay([], lambda entry: None)
    with (
        pytest.raises(StoreFailed, match="outbox on zkfence_outbox"),
        store.claim("r", Grant(7)).transaction() as connection,
    ):
        Outbox(store).add(connection, "r", b"mail")


def test_what_is_too_long_for_the_server_is_refused_before_and_cut_after_it_was_sent(bench: Bench) -> None:
    store = bench.open()
    outbox, [(packet,)] = Outbox(store), bench.sql("SELECT @@max_allowed_packet")
    with store.claim("r", Grant(7)).transaction() as connection:
        with pytest.raises(StoreFailed, match="add its name"):
            outbox.add(connection, "r", bytes(packet))
        outbox.add(connection, "r", b"mail")

    outbox.relay([Term(1)], lambda entry: bytes(packet))

    [(size,)] = bench.sql("SELECT length(answer) FROM zkfence_outbox")
    assert 0 < size < packet
