"""A read-only server rejects the receiver's writes, but still reports the outcome of earlier ones."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib

import pytest

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import Outbox, OutcomeUnknown, StoreFailed, UnsafeStore
from zkfence_receivers._mysql._settings import MySQLSettings
from zkfence_receivers.conformance import Grant

from .tools.bench import Bench, add

READ_ONLY, TRANSACTIONS = "SET GLOBAL read_only = ON", "SET GLOBAL TRANSACTION READ ONLY"
FREEZES = pytest.mark.parametrize("freeze", [READ_ONLY, TRANSACTIONS])


def thaw(bench):
    bench.sql("SET GLOBAL read_only = OFF")
    bench.sql("SET GLOBAL TRANSACTION READ WRITE")


@pytest.fixture(autouse=True)
def worker_url(bench):
    """Yield a function that returns the URL of a user who is not exempt from ``read_only``."""
    user = f"{bench.database}@'127.0.0.1'"
    bench.sql(f"CREATE USER {user} IDENTIFIED BY 'secret'")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON {bench.database}.* TO {user}")
    yield lambda port=None: bench.url(port).replace(f"root:{bench.server.password}", f"{bench.database}:secret")
    thaw(bench)
    bench.sql(f"DROP USER {user}")


def job(store, token, resource="r"):
    with store.transaction(resource, Grant(token)) as connection:
        add(connection, token)


@FREEZES
@pytest.mark.parametrize("durability", ["verify", "asserted"])
def test_freeze_rejects_writes_until_thaw(bench, freeze, durability):
    requests = {
        "write": lambda store, handle: handle.write(b"new"),
        "claim": lambda store, handle: store.claim(handle.resource, Grant(8)),
        "job": lambda store, handle: job(store, 8, handle.resource),
        "check": lambda store, handle: store.check(),
        "outbox": lambda store, handle: Outbox(store).retry(),
    }
    with bench.open().transaction("dead", Grant(1)) as connection:
        Outbox(bench.open()).add(connection, "dead", b"")
    bench.sql("UPDATE zkfence_outbox SET due = '9999-12-31'")
    stores = {name: bench.open(durability=durability) for name in requests}
    handles = {name: store.claim(name, Grant(7)) for name, store in stores.items()}
    for token, store in enumerate(stores.values(), 1):
        job(store, token)  # each request finds connections from before the freeze
    before = bench.sql("CHECKSUM TABLE zkfence_resources, zkfence_outbox, numbers")
    bench.sql(freeze)
    for name, request in [*requests.items()] * 2:
        with pytest.raises(UnsafeStore, match="read-only, so it is frozen"):
            request(stores[name], handles[name])
    assert bench.sql("CHECKSUM TABLE zkfence_resources, zkfence_outbox, numbers") == before
    thaw(bench)
    for name, request in requests.items():
        request(stores[name], handles[name])


def test_reads_continue_unless_server_may_be_a_replica(bench):
    handle = bench.open().claim("r", Grant(7))
    handle.write(b"data")
    bench.sql(TRANSACTIONS)
    assert handle.read() == b"data"
    bench.sql(READ_ONLY)
    with pytest.raises(UnsafeStore, match="read_only is on"):
        handle.read()


@FREEZES
@pytest.mark.parametrize("committed", [True, False])
def test_outcome_of_block_is_looked_up_during_freeze(bench, worker_url, freeze, committed):
    with Proxy(bench.server.port) as proxy:
        store = bench.open(worker_url(proxy.port))
        job(store, 6)
        outcome = contextlib.nullcontext() if committed else pytest.raises(StoreFailed, match="nothing was changed")
        with outcome, store.transaction("r", Grant(7)) as connection:
            add(connection, 7)
            if committed:
                proxy.lose_reply("COMMIT", then=lambda: bench.sql(freeze))
            else:
                bench.sql(freeze)
                proxy.lose_request("COMMIT")
        assert proxy.lost == 1
    assert bench.numbers == ([6, 7] if committed else [6])


@FREEZES
def test_outcome_is_not_taken_from_another_read_only_server(bench, freeze):
    """A second database and a new ``server_id`` stand in for a replica that has not received the commit yet."""
    with contextlib.ExitStack() as stack:
        replica = stack.enter_context(contextlib.closing(Bench(bench.server)))
        stack.callback(thaw, bench)
        proxy = stack.enter_context(Proxy(bench.server.port))
        for each in (bench, replica):
            job(each.open(), 6)
        primary = [bench.connect(port=proxy.port)]
        store = bench.open(lambda: primary.pop() if primary else replica.connect())

        def switch():
            stack.enter_context(bench.setting("server_id", 99))
            bench.sql(freeze)

        with pytest.raises(OutcomeUnknown), store.transaction("r", Grant(7)) as connection:
            add(connection, 7)
            proxy.lose_reply("COMMIT", then=switch)
    assert bench.numbers == [6, 7]


def test_outcome_is_unknown_if_mark_is_retired_before_the_server_becomes_read_only(bench):
    def retire_and_freeze():
        bench.sql("DELETE FROM zkfence_resources")
        bench.sql(READ_ONLY)

    with Proxy(bench.server.port) as proxy:
        store = bench.open(bench.url(proxy.port))
        with pytest.raises(OutcomeUnknown), store.transaction("r", Grant(7)) as connection:
            add(connection, 7)
            proxy.lose_reply("COMMIT", then=retire_and_freeze)
    assert bench.numbers == [7]


@pytest.mark.parametrize("committed", [True, False])
def test_lost_write_is_confirmed_but_not_repeated_during_freeze(bench, committed):
    with Proxy(bench.server.port) as proxy:
        handle = bench.open(bench.url(proxy.port)).claim("r", Grant(7))
        if not committed:
            bench.sql(TRANSACTIONS)
        proxy.lose_reply("UPDATE", then=lambda: bench.sql(TRANSACTIONS))
        with contextlib.nullcontext() if committed else pytest.raises(OutcomeUnknown):
            handle.write(b"data")
        assert handle.read() == (b"data" if committed else None)


@pytest.mark.parametrize(("kill", "error"), [(False, UnsafeStore), (True, StoreFailed)])
def test_block_interrupted_by_read_only_is_known_to_have_failed(bench, worker_url, kill, error):
    store = bench.open(worker_url())
    with pytest.raises(error, match="nothing was changed"), store.transaction("r", Grant(7)) as connection:
        add(connection, 7)
        bench.sql(READ_ONLY)
        if kill:
            bench.sql("KILL %s", connection.thread_id())
    assert bench.numbers == []


@pytest.mark.parametrize("value", [0, 1, "OFF", "ON", "NO_LOCK", "NO_LOCK_NO_ADMIN"])
def test_values_of_read_only_in_mariadb_12_are_understood(bench, value):
    settings, writable = MySQLSettings.of(15, 10, "asserted"), value in (0, "OFF")
    assert bench.sql(f"SELECT {settings.writable[0].replace('@@read_only', repr(value))}") == ((writable,),)
    with contextlib.nullcontext() if writable else pytest.raises(UnsafeStore):
        settings.check_server("r", (1_000_000, value, 0))
