"""Tests for administering namespaces with many locks, including concurrent creation and removal."""

import json

import pytest
from kazoo.security import make_digest_acl
from typer.testing import CliRunner

from zkfence import FencedLock, Token
from zkfence._admin._locks import find_idle, tidy
from zkfence._admin._repair import repair
from zkfence._core._operations import Batch, Children, Multi
from zkfence._session._driver import Driver
from zkfence.cli._app import app
from zkfence.cli._check import _access, _session_and_namespace

ACL = [make_digest_acl("worker", "secret", all=True)]
ABOVE = Token.of(5, 0)


@pytest.fixture
def run(zkfence_ensemble, zkfence_namespace):
    def run(command):
        place = ["--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace]
        result = CliRunner().invoke(app, [*command.split(), "--json", *place])
        return result.exit_code, json.loads(result.stdout)

    return run


@pytest.fixture
def before_batch(monkeypatch):
    """Return a list of callbacks that are called with each batch's operations before it is sent."""
    callbacks = []
    send = Driver._send

    def observed(driver, batch: Batch):
        for callback in callbacks:
            callback(batch.operations)
        return send(driver, batch)

    monkeypatch.setattr(Driver, "_send", observed)
    return callbacks


def use(zk, namespace, name, **options):
    with FencedLock(zk, name, namespace=namespace, **options).acquire(timeout=60) as grant:
        return grant.token


def test_check_warns_about_many_names_without_listing_them(connect, zkfence_namespace, run, before_batch, monkeypatch):
    worker = connect(auth=[("digest", "worker:secret")])
    for number in range(5):
        use(worker, zkfence_namespace, f"order-{number}", acl=ACL)
    worker.set_acls(f"{zkfence_namespace}/locks/order-4/5", [*ACL, make_digest_acl("guest", "pw", read=True)])
    monkeypatch.setattr(_access, "_MAX_NODES", 4)
    monkeypatch.setattr(_session_and_namespace, "_MANY_NAMES", 5)
    sent = []
    before_batch.append(sent.extend)

    status, report = run("check --zk-auth digest:worker:secret")
    findings = {each["name"]: each for each in report["findings"]}
    assert not [each for each in sent if isinstance(each, Children) and "/locks" in each.path]
    assert (status, findings["names"]["status"], findings["access"]["status"]) == (0, "warning", "unknown")
    assert "temporary=True" in findings["names"]["advice"]

    _, report = run("check --all-acls --zk-auth digest:worker:secret")
    assert any("order-4/5" in each["found"] for each in report["findings"])


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_tidy_fails_if_matching_lock_is_unreadable(zk, connect, zkfence_namespace, run, option):
    use(zk, zkfence_namespace, "open")
    use(connect(auth=[("digest", "worker:secret")]), zkfence_namespace, "private", acl=ACL)
    status, report = run(f"locks tidy --idle 0s {option}")
    assert (status, report["idle"], report["unreadable"]) == (3, ["open"], ["private"])
    assert run(f"locks tidy o* --idle 0s {option}")[0] == 0


def test_tidy_skips_lock_whose_epoch_exceeds_namespace_epoch(zk, zkfence_namespace):
    for name in "ab":
        use(zk, zkfence_namespace, name)
    zk.set(f"{zkfence_namespace}/epoch", b"1")
    done = tidy(zk, find_idle(zk, 0, namespace=zkfence_namespace))
    assert (done.removed, list(done.refused)) == (1, ["b"])


def test_repair_batches_requests_across_locks(zk, zkfence_namespace, before_batch):
    use(zk, zkfence_namespace, "first")
    data, _ = zk.get(f"{zkfence_namespace}/locks/first")
    transaction = zk.transaction()
    for number in range(250):
        transaction.create(f"{zkfence_namespace}/locks/order-{number}", data)
        if number < 200:  # the rest simulate partly removed temporary locks
            transaction.create(f"{zkfence_namespace}/locks/order-{number}/1")
    transaction.commit()
    batches = []
    before_batch.append(batches.append)
    assert repair(zk, ABOVE, namespace=zkfence_namespace).retired == 251
    assert len(batches) < 30
    assert zk.get_children(f"{zkfence_namespace}/locks") == []


@pytest.mark.parametrize("openings", [1, 150])
def test_repair_is_not_starved_by_concurrent_lock_creation(zk, other_zk, zkfence_namespace, before_batch, openings):
    use(zk, zkfence_namespace, "first")
    epoch = f"{zkfence_namespace}/epoch"
    issued = [1]

    def open_locks(operations):
        if isinstance(operations[0], Multi) and operations[0].operations[0].path == zkfence_namespace:
            assert len(issued) < 10, "the repair is starved"
            last = int(other_zk.get(epoch)[0])
            transaction = other_zk.transaction()
            for number in range(1, openings + 1):
                transaction.set_data(epoch, b"%d" % (last + number))
            transaction.commit()
            issued.append(last + openings)

    before_batch.append(open_locks)
    done = repair(zk, Token.of(2, 0), namespace=zkfence_namespace)
    before_batch.clear()
    assert done.epoch == issued[-1] == json.loads(zk.get(zkfence_namespace)[0])["floor"]
    assert use(zk, zkfence_namespace, "first").epoch == issued[-1] + 1


def test_repair_covers_lock_released_after_first_pass(zk, other_zk, zkfence_namespace):
    grant = FencedLock(zk, "a", namespace=zkfence_namespace).acquire(timeout=60)
    done = repair(other_zk, ABOVE, namespace=zkfence_namespace, wait=0, on_waiting=lambda _: grant.release())
    assert (done.retired, done.remaining) == (1, ())
