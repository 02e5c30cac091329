"""`OutcomeUnknown` explains why a lookup or retry failed, without repeating that failure's "nothing was changed"."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib

import pytest

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import OutcomeUnknown
from zkfence_receivers.conformance import Grant

from .mysql.tools import bench as mysql
from .postgres.tools import bench as postgres


@pytest.mark.parametrize("database", ["postgres", "mariadb"])
@pytest.mark.parametrize("change", ["block", "deletion"])
@pytest.mark.parametrize("fault", ["unreachable", "dropped table", "corrupt mark"])
def test_message_gives_the_reason_without_denying_the_change(request, database, change, fault):
    server = request.getfixturevalue(f"zkfence_{database}")
    if database == "postgres":
        bench, address, commit = postgres.Bench(server), server.dsn_at, "COMMIT\0"
        table, corruption = "{}.marks", "token = -1"
    else:
        bench = mysql.Bench(server)
        address, commit, table, corruption = bench.url, "COMMIT", "zkfence_resources", "mark = 'x'"
    inject, reason = {
        "unreachable": (lambda: setattr(proxy, "refusing", True), "connection failed|Lost connection"),
        "dropped table": (lambda: bench.sql(f"DROP TABLE {table} CASCADE"), "does(n't| not) exist"),
        "corrupt mark": (lambda: bench.sql(f"UPDATE {table} SET {corruption}"), "the mark cannot be used"),
    }[fault]
    with contextlib.closing(bench), Proxy(server.port) as proxy:
        store = bench.open(address(proxy.port))
        # A block without an earlier claim leaves no idle connection on which the lookup could reach the server.
        handle = store.claim("r", Grant(7)) if change == "deletion" else None
        with pytest.raises(OutcomeUnknown, match=reason) as raised:
            if handle:
                proxy.lose_reply(commit, then=inject)
                handle.delete()
            else:
                with store.transaction("r", Grant(7)):
                    proxy.lose_reply(commit, then=inject)
    assert "nothing was" not in str(raised.value).lower()


@pytest.mark.parametrize(
    ("setting", "value", "reason"),
    [("read_only", 1, "read_only is on"), ("innodb_flush_log_at_trx_commit", 0, "not durable: innodb_flush")],
)
def test_message_omits_promise_and_advice_of_an_error_without_a_cause(zkfence_mariadb, setting, value, reason):
    with contextlib.ExitStack() as stack:
        bench = stack.enter_context(contextlib.closing(mysql.Bench(zkfence_mariadb)))
        proxy = stack.enter_context(Proxy(zkfence_mariadb.port))
        handle = bench.open(bench.url(proxy.port)).claim("r", Grant(7))
        proxy.lose_reply("COMMIT", then=lambda: stack.enter_context(bench.setting(setting, value)))
        with pytest.raises(OutcomeUnknown, match=reason) as raised:
            handle.delete()
    assert "nothing was" not in str(raised.value)
    assert "retry after" not in str(raised.value)
    assert "nothing was changed" in str(raised.value.__cause__)


@pytest.mark.slow
def test_message_omits_servers_advice_to_restart_after_a_lock_timeout(zkfence_mariadb):
    bench = mysql.Bench(zkfence_mariadb)
    with contextlib.closing(bench), bench.connect() as other, Proxy(zkfence_mariadb.port) as proxy:
        handle = bench.open_with_short_lock_timeout(bench.url(proxy.port)).claim("r", Grant(7))
        proxy.lose_reply("COMMIT", then=lambda: other.query("SELECT 1 FROM zkfence_resources FOR UPDATE"))
        with pytest.raises(OutcomeUnknown) as raised:
            handle.delete()
    assert raised.value.reason.endswith("locked the mark's row for longer than lock_timeout")
