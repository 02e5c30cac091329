"""Only a valid claim terminates the holder of a mark, and only if the holder has stalled."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy

from tests.tools.waiting import eventually
from zkfence_receivers import StaleToken, StoreBusy, Token

from .tools.bench import Grant


@contextlib.contextmanager
def copying(bench):
    """Hold the mark of ``r`` with token 7, in a COPY that must commit."""
    bench.sql("CREATE TABLE {}.lines (line text)")
    handle = bench.open(lock_timeout=100, idle_timeout=90).claim("r", Grant(7))
    with (
        handle.transaction() as connection,
        connection.cursor().copy(bench.qualify("COPY {}.lines FROM STDIN")) as copy,
    ):
        yield copy


@pytest.mark.parametrize("kind", ["claim", "block", "other resource"])
def test_stale_claim_does_not_terminate_stalled_holder(bench, kind):
    stale = bench.open(lock_timeout=0.2, idle_timeout=0.01)
    bench.open().claim("s", Grant(9))
    attempts = {
        "claim": lambda: stale.claim("r", Grant(6)),
        "block": lambda: stale.transaction("r", Grant(6)).__enter__(),
        "other resource": lambda: stale.transaction({"r": Grant(8), "s": Grant(8)}).__enter__(),
    }
    with copying(bench), pytest.raises(StaleToken):
        attempts[kind]()


def test_claim_below_floor_does_not_terminate_holder_of_uncommitted_mark(bench):
    stale, holder = bench.open(lock_timeout=0.2, idle_timeout=0.01), bench.open(lock_timeout=100, idle_timeout=90)
    holder._raise_floor(Grant(7).stamps("r").take().lock, Token(7), all_upgraded=True)
    bench.sql("CREATE TABLE {}.lines (line text)")
    with (
        holder.transaction("r", Grant(7)) as connection,
        connection.cursor().copy(bench.qualify("COPY {}.lines FROM STDIN")),
        pytest.raises(StaleToken),
    ):
        stale.claim("r", Grant(6))


def test_grant_lost_while_waiting_does_not_terminate_holder(bench):
    class Expiring(Grant):
        def check(self):
            if bench.sql("SELECT 1 FROM pg_stat_activity WHERE application_name = %s", bench.schema):
                raise TimeoutError("the grant was lost")

    store = bench.open(f"{bench.server.dsn} application_name={bench.schema}", lock_timeout=0.2, idle_timeout=0.01)
    with copying(bench), pytest.raises(TimeoutError), store.transaction("r", Expiring(8)):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("in_orm_transaction", [False, True])
def test_copy_that_makes_progress_is_not_terminated(bench, in_orm_transaction):
    store = bench.open(lock_timeout=2.2, idle_timeout=2)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=bench.server.connect)

    def take_over():
        if not in_orm_transaction:
            store.claim("r", Grant(8))
        with engine.connect() as session:
            session.exec_driver_sql("SELECT 1")
            store.transaction("r", Grant(8), session).__enter__()

    with ThreadPoolExecutor() as pool, copying(bench) as copy:
        claim = pool.submit(take_over)
        eventually(lambda: copy.write("x" * 20_000 + "\n") or claim.done(), "the claim gives up")
    engine.dispose()
    assert isinstance(claim.exception(), StoreBusy)
