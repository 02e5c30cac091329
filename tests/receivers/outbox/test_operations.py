"""What operators do with an outbox: `status` and `skip`, their commands, and the health check's warnings."""

import json
import uuid
from dataclasses import astuple

import pytest
from typer.testing import CliRunner

from zkfence import FencedLock, connect
from zkfence.cli._app import app
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import OutcomeUnknown, ReceiverError, StaleToken, StoreBusy
from zkfence_receivers._outbox import _relay, _table

from ..postgres.tools.bench import Grant
from .test_outbox import FakeServer, FakeTerm, env

__all__ = ["env"]

PAST, FUTURE = "'2001-01-01'", "'2999-01-01'"


def refuse(entry):
    raise ConnectionError("no route")


def dead_letters(env, *resources):
    """Give each resource a dead letter and one entry behind it, and return the dead letters' keys."""
    for resource in resources:
        env.add(b"secret poison", b"secret behind", resource=resource)
    env.relay(refuse, tries=1)
    return [entry.key for entry in env.outbox.failed()]


def change(env, key, assignments):
    env.sql(f"UPDATE {{outbox}} AS o SET {assignments} WHERE o.key = %s", key)


def rows(env):
    return env.sql("SELECT tries, error, sent, due IS NULL, due > '9000-01-01' FROM {outbox} ORDER BY id")


def zkfence(*arguments):
    result = CliRunner().invoke(app, arguments)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def outbox_warnings(address):
    result = zkfence("receiver", "check", address, "--json")
    assert result.exit_code == 0, result.stderr
    report = json.loads(result.stdout)
    assert report["unknown"] == []
    return [each for each in report["warnings"] if "outbox" in each]


def test_status_counts_the_backlog_and_lists_dead_letters_first(env):
    assert astuple(env.outbox.status()) == (0, 0, 0, 0, [])
    env.add(b"sent", resource="done")
    env.sql(f"UPDATE {{outbox}} SET added = {PAST}, sent = {PAST}")
    due, later, dead = dead_letters(env, "due", "later", "Bücher 100%")
    with env.store.transaction("Bücher 100%", Grant(8)) as connection:
        env.outbox.add(connection, "Bücher 100%", b"third")
    env.add(b"new", resource="other")
    change(env, due, f"due = {PAST}, error = '[in flight] 503'")
    change(env, later, f"due = {FUTURE}")

    status = env.outbox.status()

    assert (status.waiting, status.failed, status.dead_letters) == (8, 3, 1)
    assert 0 <= status.oldest_age < 600
    first, second, third = map(astuple, status.failures)
    assert first == (dead, "Bücher 100%", 1, "ConnectionError('no route')", None, 2)
    assert (second[0], second[4] > 10**9) == (later, True)
    assert third == (due, "due", 1, "503", 0, 1)
    assert [len(env.outbox.status(limit=limit).failures) for limit in (0, 2)] == [0, 2]
    with pytest.raises(ValueError, match="limit"):
        env.outbox.status(limit=-1)


def test_skipped_entries_stay_in_the_table_and_unblock_their_resources(env):
    dead, later, _kept = dead_letters(env, "a", "b", "c")
    change(env, later, f"due = {FUTURE}")

    env.outbox.skip(dead, later.upper(), uuid.UUID(dead))

    assert env.outbox.retry(dead) == 0
    env.relay(server := FakeServer(), token=2)
    assert server.done == 2 * [b"secret behind"]
    assert env.database.count("sent IS NOT NULL AND error = '[skipped] ConnectionError(''no route'')'") == 2
    assert [entry.resource for entry in env.outbox.failed()] == ["c"]


def test_permanent_failure_is_logged_counted_and_never_retried(env, caplog):
    env.add(b"invalid", b"next")
    env.relay(lambda entry: ValueError("no such addréss 100%") if entry.body == b"invalid" else "accepted")

    [(key, error), (_, no_error)] = env.sql("SELECT o.key, error FROM {outbox} AS o ORDER BY id")
    assert (error, no_error) == (r"[permanent failure] ValueError('no such addr\xe9ss 100%')", None)
    assert [(each.levelname, str(key) in each.message) for each in caplog.records] == [("ERROR", True)]
    assert (astuple(env.outbox.status()), env.outbox.count_permanent_failures()) == ((0, 0, 0, 0, []), 1)
    assert json.loads(zkfence("outbox", "show", env.database.address, "--json").stdout)["permanent_failures"] == 1
    assert zkfence("outbox", "show", env.database.address).stdout.endswith("are not retried: 1\n")
    before = rows(env)
    assert (env.outbox.retry(key), env.outbox.retry()) == (0, 0)
    assert "add a new entry" in zkfence("outbox", "retry", env.database.address, str(key)).stderr
    assert rows(env) == before


def test_refused_skip_changes_nothing(env):
    dead, due, running, skipped = dead_letters(env, "a", "b", "c", "d")
    change(env, due, f"due = {PAST}")
    change(env, running, "error = '[in flight] 503'")
    env.outbox.skip(skipped)
    [(queued,)] = env.sql("SELECT o.key FROM {outbox} AS o WHERE resource = 'a' AND due IS NULL")
    before = rows(env)
    for key, reason in (
        (str(uuid.uuid4()), "is unknown"),
        ("' OR 1 = 1 -- {0} %s", "is unknown"),
        (queued, "not a failed entry"),
        (skipped, "not a failed entry"),
        (due, f"{due} may be running"),
        (running, "may be running"),
    ):
        with pytest.raises(ReceiverError, match=f"{reason}.*Nothing was changed"):
            env.outbox.skip(dead, key)
        assert rows(env) == before
    env.outbox.skip(dead)


def test_entry_that_the_relay_has_loaded_or_is_sending_cannot_be_skipped(env):
    keys = dead_letters(env, "a", "b")
    env.sql(f"UPDATE {{outbox}} SET due = {PAST} WHERE due IS NOT NULL")
    refused = []

    def send(entry):
        for key in keys if entry.key == keys[0] else ():
            with pytest.raises(StoreBusy):
                env.outbox.skip(key)
            refused.append(key)

    env.relay(send, token=2)
    assert (refused, env.database.count("sent IS NULL OR error IS NOT NULL")) == (keys, 0)


def test_skip_with_a_grant_stops_a_replaced_relay_that_has_loaded_the_entry(env, monkeypatch):
    [key] = dead_letters(env, "a")
    change(env, key, f"due = {PAST}")
    start, server = _relay.Relay._start, FakeServer()

    def paused(relay, starts, *rest):
        if starts.entries:
            monkeypatch.undo()
            env.outbox.skip(key, grant=Grant(3))
        return start(relay, starts, *rest)

    monkeypatch.setattr(_relay.Relay, "_start", paused)
    with pytest.raises(StaleToken):
        env.relay(server, token=2)
    env.relay(server, token=4)
    assert server.done == [b"secret behind"]


def test_command_skips_due_and_interrupted_entries_once_no_relay_holds_the_lock(env):
    with MemoryZooKeeper() as keeper, connect(keeper.hosts, session_timeout=30) as zk:

        def relay(send):
            term = FakeTerm(1)
            with FencedLock(zk, "mail/outbox") as term.grant:
                env.outbox.relay([term], send, tries=1)

        for resource in "ab":
            env.add(b"wrong", b"next", resource=resource)
        relay(refuse)
        due, crashed = (entry.key for entry in env.outbox.failed())
        change(env, due, f"due = {PAST}")
        change(env, crashed, "error = '[in flight] 503'")
        command, before = ("outbox", "skip", env.database.address, due, crashed), rows(env)
        assert "--relays-stopped" in zkfence(*command).stderr
        command += "--relays-stopped", "--zk", keeper.hosts
        with FencedLock(zk, "mail/outbox"):
            assert "a relay holds the lock" in zkfence(*command).stderr
        assert "WrongNamespace" in zkfence(*command, "--namespace", "/other").stderr
        assert "is unknown" in zkfence(*command, "misspelt").stderr
        assert rows(env) == before

        assert zkfence(*command).exit_code == 0

        relay(server := FakeServer())
        assert (server.done, env.outbox.status().waiting) == ([b"next", b"next"], 0)


def test_skip_does_not_report_success_if_it_lasted_until_the_retry(env, monkeypatch):
    dead, later = dead_letters(env, "a", "b")
    change(env, later, f"due = {FUTURE}")
    times = iter(2 * [0, 10**12])
    monkeypatch.setattr(_table, "time", type("Clock", (), {"monotonic": lambda: next(times)}))
    env.outbox.skip(dead)
    with pytest.raises(ReceiverError, match="may still send it"):
        env.outbox.skip(later)


def test_failure_that_is_recorded_twice_does_not_undo_a_skip(env, monkeypatch):
    env.add(b"poison", b"behind")
    commit, server = _table.Table.commit, FakeServer()

    def lose_response(*arguments):
        commit(*arguments)
        for entry in env.outbox.failed():
            env.outbox.skip(entry.key)
            raise OutcomeUnknown("", Grant(1).stamps("outbox").take(), "the response was lost")

    class Term(FakeTerm):
        def lasts(self, seconds=0.0):
            return not server.done

    monkeypatch.setattr(_table.Table, "commit", lose_response)
    env.outbox.relay([Term(1)], lambda each: (refuse if each.body == b"poison" else server)(each), tries=1)
    assert (server.done, env.database.count("error = '[skipped] ConnectionError(''no route'')'")) == ([b"behind"], 1)


def test_replaced_relay_cannot_undo_a_skip(env):
    env.add(b"poison", b"behind")

    def paused(entry):
        env.relay(refuse, token=2, tries=1)
        env.outbox.skip(entry.key)
        raise TimeoutError

    with pytest.raises(StaleToken):
        env.relay(paused)
    env.relay(server := FakeServer(), token=3)
    assert server.done == [b"behind"]


def test_commands_show_retry_and_skip_dead_letters(env):
    address = env.database.address
    assert "waiting   0\n" in zkfence("outbox", "show", address).stdout
    first, second, third = dead_letters(env, "a\x1b[2J", "b", "c")
    env.sql("UPDATE {outbox} SET error = %s WHERE due IS NOT NULL", "[bold]\x1b[2J\nwaiting 0")

    shown = zkfence("outbox", "show", address, "--limit", "2")
    assert (shown.exit_code, "secret" in shown.output, "\x1b" in shown.output) == (0, False, False)
    assert f"{first}  'a\\x1b[2J'\n  dead letter; attempts: 1; waiting behind it: 1\n  error: [bold]\\" in shown.stdout
    assert (third in shown.stdout, "Not listed: 1." in shown.stdout, shown.stdout.count("\nwaiting")) == (
        False,
        True,
        1,
    )
    shown = zkfence("outbox", "show", address, "--json")
    status = json.loads(shown.stdout)
    assert (status["waiting"], status["failures"][2]["key"], "secret" in shown.output) == (6, third, False)

    before = rows(env)
    for command in "retry", "skip":
        refused = zkfence("outbox", command, address, first, "misspelt")
        assert (refused.exit_code, "'misspelt' is unknown" in refused.stderr, rows(env)) == (1, True, before)
    assert "idempotency key" in zkfence("outbox", "retry", address, first).stdout
    assert zkfence("outbox", "skip", address, second).exit_code == 0
    assert "requeued: 1." in zkfence("outbox", "retry", address, "--all").stdout
    sent = []
    env.relay(lambda entry: sent.append(entry.key), token=2)
    assert (len(sent), first in sent, second in sent, third in sent) == (5, True, False, True)


@pytest.mark.parametrize(
    ("arguments", "status"),
    [("show .", 2), ("retry shop.db", 2), ("retry shop.db KEY --all", 2), ("skip shop.db", 2), ("show shop.db", 1)],
)
def test_invalid_arguments_create_nothing(arguments, status, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert (zkfence("outbox", *arguments.split()).exit_code, list(tmp_path.iterdir())) == (status, [])


def test_health_check_warns_of_dead_letters_and_an_old_backlog(env):
    address = env.database.address
    env.add(b"new")
    assert outbox_warnings(address) == []
    env.relay(refuse, tries=1)
    [dead] = outbox_warnings(address)
    assert "dead letters (1)" in dead
    env.outbox.retry()
    env.sql(f"UPDATE {{outbox}} SET added = {PAST}")
    [old] = outbox_warnings(address)
    assert "has waited for" in old
    env.relay(FakeServer(), token=2)
    assert outbox_warnings(address) == []


@pytest.mark.slow
def test_readiness_probe_warns_without_failing(env, zkfence_ensemble):
    dead_letters(env, "a")
    result = zkfence("check", "--zk", zkfence_ensemble.hosts, env.database.address)
    assert (result.exit_code, "dead letters (1)" in result.stdout) == (0, True), result.output


@pytest.mark.slow
@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_health_check_passes_while_the_outbox_is_locked(env):
    with env.database.connect() as other, other.transaction():
        env.database.run(other, "LOCK TABLE {outbox}")
        [warning] = outbox_warnings(env.database.address)
    assert "could not be read" in warning


@pytest.mark.slow
@pytest.mark.parametrize("database", ["postgres", "mysql"], indirect=True)
def test_account_that_may_not_read_the_outbox_gets_no_warning(env):
    dead_letters(env, "a")
    user, address = f"u_{uuid.uuid4().hex[:12]}", env.database.address
    if "." in env.database.outbox:
        env.sql(f"CREATE ROLE {user} LOGIN PASSWORD 'secret'")
        env.store.migrate(grant=user)
        env.sql(f"REVOKE ALL ON {{outbox}} FROM {user}")
        address += f" user={user} password=secret"
    else:
        env.sql(f"CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'secret'")
        env.sql(f"GRANT SELECT, INSERT, UPDATE ON zkfence_resources TO {user}@'127.0.0.1'")
        address = f"mysql://{user}:secret@{address.partition('@')[2]}"
    assert outbox_warnings(address) == []
    shown = zkfence("outbox", "show", address)
    assert (shown.exit_code, shown.stdout, "permission denied" in shown.stderr) == (1, "", True)
