"""A signal handler's exception reaches the caller, although psycopg replaces it while it ends a pipeline."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import StoreFailed
from zkfence_receivers.conformance import Grant, stamp

# A block first waits briefly in an upsert, which is not pipelined.
WAITING = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ '{}.*FOR UPDATE$'"


class TimeLimit(Exception):
    """Like Celery's soft time limit, this is an ordinary exception."""


class GreenTimeout(BaseException):
    """Like gevent's timeout, this is not an ``Exception``."""


def claim(store, token):
    store.claim("r", Grant(token))


def write(store, token):
    store.apply_stamped("r", b"data", stamp(token))


def block(store, token):
    with store.transaction("r", Grant(token)):
        pass


@pytest.mark.parametrize("interrupt", [TimeLimit, GreenTimeout])
@pytest.mark.parametrize("call", [claim, write, block])
@pytest.mark.usefixtures("without_gc")
def test_time_limit_interrupts_wait_for_locked_mark(bench, call, interrupt):
    def expire(*_):
        other.rollback()  # a request that swallows the interrupt then succeeds without waiting
        raise interrupt

    def send_signal():
        eventually(lambda: bench.sql(WAITING), "the request waits in its pipeline")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    claim(bench.open(), 6)
    store = bench.open()
    previous = signal.signal(signal.SIGUSR1, expire)
    try:
        with bench.server.connect() as other, ThreadPoolExecutor() as pool:
            other.execute(bench.qualify("SELECT FROM {}.marks FOR UPDATE"))
            pool.submit(send_signal)
            with pytest.raises(interrupt):
                call(store, 7)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert store.mark("r").token == 6
    call(store, 8)
    assert store.mark("r").token == 8


def test_request_during_handling_of_an_interrupt_keeps_its_own_error(bench):
    bench.sql("ALTER TABLE {}.data ADD CHECK (false)")
    try:
        raise TimeLimit
    except TimeLimit:
        with pytest.raises(StoreFailed, match="check constraint"):
            write(bench.open(), 7)


def test_error_that_psycopg_handled_is_not_taken_for_an_interrupt(bench):
    """psycopg catches a ``KeyError`` for an encoding that Python lacks."""
    with pytest.raises(StoreFailed, match="EUC_TW"):
        claim(bench.open(f"{bench.server.dsn} client_encoding=EUC_TW"), 7)
