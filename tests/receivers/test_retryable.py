"""`RetryableError` covers the failures after which a job can run again, and never a block that has committed."""

import contextlib
import json
import pickle

import pytest

import zkfence
import zkfence_receivers as receivers
from tests.tools.postgres_standby import restart_as_standby
from zkfence import LockLost, RetryableError
from zkfence_receivers import AlreadyApplied, SqliteReceiver, Stamp, Token, TransactionEnded, UnsafeStore
from zkfence_receivers._http._wire import problem, read_problem
from zkfence_receivers._postgres._errors import read_only
from zkfence_receivers.endpoints import caller
from zkfence_receivers.testing import LocalMariaDB, LocalPostgres, LocalRedis

from .orm.tools.databases import MariaDB, Postgres
from .postgres.tools.bench import Grant
from .redis.test_switchover import demoted

READ_ONLY = read_only("r", "frozen")


@contextlib.contextmanager
def raises_unsafe_store(*, retryable):
    with pytest.raises(UnsafeStore) as raised:
        yield
    assert isinstance(raised.value, RetryableError) is retryable


def test_exactly_these_public_errors_are_retryable():
    public = {name: vars(package).get(name) for package in (zkfence, receivers) for name in package.__all__}
    assert {name for name, kind in public.items() if isinstance(kind, type) and issubclass(kind, RetryableError)} == {
        *("RetryableError", "LockTimeout", "NoAnswer", "NotConnected", "LockLost"),
        *("StaleToken", "LeaseOver", "StoreBusy", "StoreFailed"),
    }


@pytest.mark.parametrize("error", [READ_ONLY, UnsafeStore("r", "fsync is off")], ids=["read-only", "unsafe"])
def test_unsafe_store_keeps_its_class_in_pickles_and_http(error):
    fields = problem(error)
    assert (fields["title"], fields["status"]) == ("UnsafeStore", 503)
    for again in pickle.loads(pickle.dumps(error)), read_problem(json.dumps(fields).encode(), "r"):
        assert (type(again), str(again)) == (type(error), str(error))


@pytest.mark.slow
def test_celery_retries_and_restores_read_only_error():
    from celery import Celery

    errors = [READ_ONLY, LockLost("a", "expired"), receivers.OutcomeUnknown("r", Stamp(Token(7)), "timeout")]
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:

        @app.task(autoretry_for=(RetryableError,), max_retries=9, shared=False)
        def job():
            raise errors.pop(0)

        assert isinstance(job.apply().result, receivers.OutcomeUnknown)
        app.backend.mark_as_failure("task", READ_ONLY)
        again = app.backend.get_task_meta("task")["result"]
    assert (type(again), str(again)) == (type(READ_ONLY), str(READ_ONLY))


@pytest.mark.parametrize("kind", [Postgres, MariaDB])
def test_lost_lock_after_explicit_commit_is_not_retryable(kind, request):
    with contextlib.closing(kind(request.getfixturevalue(kind.server_fixture))) as db:

        def job(*statements):
            with db.store.transaction("r", grant) as connection:
                for statement in ("UPDATE things SET value = value + 100", *statements):
                    connection.cursor().execute(statement)
                raise LockLost("a", "expired")  # as from grant.check()

        grant = Grant(7)
        with pytest.raises(LockLost):
            job()
        with pytest.raises(TransactionEnded) as raised:
            job("/**/ COMMIT")
        assert (raised.value.committed, type(raised.value.__cause__), db.things) == (True, LockLost, {1: 100})


@pytest.mark.slow
def test_frozen_or_demoted_postgres_is_retryable_unless_unsafe():
    with LocalPostgres() as server:
        with receivers.PostgresReceiver(server.dsn) as store:
            store.migrate()

        def check(options="", *, retryable):
            with receivers.PostgresReceiver(f"{server.dsn} {options}") as store:
                with raises_unsafe_store(retryable=retryable):
                    store.check()
                if retryable:
                    with raises_unsafe_store(retryable=True), store.transaction("r", Grant(7)):
                        pass

        check("options=-cdefault_transaction_read_only=on", retryable=True)
        restart_as_standby(server)
        check(retryable=True)
        with server.connect(autocommit=True) as admin:
            admin.execute("ALTER SYSTEM SET fsync = off")
        server.restart()
        check(retryable=False)


@pytest.mark.slow
def test_frozen_mysql_is_retryable_but_error_in_own_sql_is_the_drivers():
    import pymysql

    with LocalMariaDB() as server, contextlib.closing(MariaDB(server)) as db:
        with db.setting("read_only", 1), raises_unsafe_store(retryable=True), db.store.transaction("r", Grant(7)):
            pass
        with db.setting("innodb_flush_log_at_trx_commit", 0), raises_unsafe_store(retryable=False):
            db.store.claim("r", Grant(7))
        with pytest.raises(pymysql.Error), db.store.transaction("r", Grant(7)) as connection:
            connection.cursor().execute("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290")


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["verify", "asserted"])
def test_demoted_redis_is_retryable(durability):
    with LocalRedis() as server, server.client() as client:
        store = receivers.RedisReceiver(client, durability=durability)
        handle = store.claim("r", Grant(7))
        with demoted(server):
            for request in lambda: handle.write(b"x"), handle.read, lambda: store.mark("r"):
                with raises_unsafe_store(retryable=True):
                    request()


def test_duplicate_block_is_not_blamed_on_size(tmp_path):
    headers = Grant(7).stamps("r")._reserve().to_headers()
    with SqliteReceiver(tmp_path / "shop.db") as store:
        with store.transaction("r", caller(headers)):
            pass
        with pytest.raises(AlreadyApplied, match="already applied") as raised, store.transaction("r", caller(headers)):
            pass
    assert "large" not in str(raised.value)
