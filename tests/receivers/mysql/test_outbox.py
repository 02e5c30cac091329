"""Outbox tests specific to MariaDB and MySQL. The shared tests are in ``tests/receivers/outbox``."""

import pytest

from zkfence_receivers import Outbox, OutboxEntry, ReceiverError, StoreFailed, TransactionEnded, UnsafeStore

from ..outbox.test_outbox import FakeTerm
from ..postgres.tools.bench import Grant
from .tools.bench import Bench, add


def test_add_is_rejected_after_manual_commit(bench: Bench) -> None:
    store = bench.open()
    with pytest.raises(TransactionEnded), store.claim("r", Grant(7)).transaction() as connection:  # noqa: PT012
        add(connection, 1)
        connection.commit()
        with pytest.raises(ReceiverError, match="not in a transaction"):
            Outbox(store).add(connection, "r", b"mail")
    assert bench.sql("SELECT body FROM zkfence_outbox") == ()


def test_add_works_after_block_switches_database(bench: Bench) -> None:
    store = bench.open()
    with store.claim("r", Grant(7)).transaction() as connection:
        connection.select_db("mysql")
        Outbox(store).add(connection, "r", b"mail")
    assert bench.sql("SELECT body FROM zkfence_outbox") == ((b"mail",),)


def test_relay_retries_while_server_is_read_only(bench: Bench) -> None:
    store, calls = bench.open(), []
    with store.claim("r", Grant(7)).transaction() as connection:
        Outbox(store).add(connection, "r", b"mail")

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        bench.sql("SET GLOBAL read_only = 1")  # Simulate a failover.

    class RecoveringTerm(FakeTerm):
        def lasts(self, seconds: float = 0.0) -> bool:
            [(read_only,)] = bench.sql("SELECT @@read_only")
            bench.sql("SET GLOBAL read_only = 0")
            return bool(read_only) or super().lasts(seconds)

    with bench.setting("read_only", 0):
        Outbox(store).relay([RecoveringTerm(1)], send)
    with bench.setting("read_only", 1), pytest.raises(UnsafeStore, match="Connect to the primary"):
        Outbox(store).relay([], send)
    assert calls == [b"mail"]
    assert bench.sql("SELECT tries FROM zkfence_outbox WHERE sent IS NOT NULL") == ((1,),)


def test_read_only_user_fails_before_sending(bench: Bench) -> None:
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


def test_oversized_body_is_rejected_and_response_is_truncated(bench: Bench) -> None:
    store = bench.open()
    outbox, [(packet,)] = Outbox(store), bench.sql("SELECT @@max_allowed_packet")
    with store.claim("r", Grant(7)).transaction() as connection:
        with pytest.raises(StoreFailed, match="add its name"):
            outbox.add(connection, "r", bytes(packet))
        outbox.add(connection, "r", b"mail")

    outbox.relay([FakeTerm(1)], lambda entry: bytes(packet))

    [(size,)] = bench.sql("SELECT length(answer) FROM zkfence_outbox")
    assert 0 < size < packet
