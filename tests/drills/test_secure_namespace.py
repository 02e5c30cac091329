"""Drills of docs/runbooks/secure-namespace.md on the ZooKeeper of the set-up page, while the manual's worker runs."""

from contextlib import contextmanager

import pytest
from kazoo.exceptions import NoAuthError

from .tools.job_queue import ACCOUNT, JobQueue
from .tools.new_servers import Files, WorkerMachine, WorkerShell, ZooKeeper
from .tools.procedures import Operator, code_blocks, inline_code

PAGE = "secure-namespace.md"
DENIED = "Insufficient permission"


def entry(user, password):
    [command] = inline_code(PAGE, "Before you start", "printf [^`]+")
    digest = Operator({"USER": user, "PASSWORD": password}).run(command)
    return f"digest:{user}:{digest}:{'cdrwa' if user == 'admin' else 'cdrw'}"


def paste(zookeeper, commands, acl, **passwords):
    values = {f"{user.upper()}_PASSWORD": passwords.get(user, zookeeper.password(user)) for user in ("worker", "admin")}
    return zookeeper.cli(Operator(values | {"ACL": acl}).filled_in(commands))


def try_acl(zookeeper, acl, **passwords):
    """Return whether the page's trial accepts the ACL."""
    output = paste(zookeeper, code_blocks(PAGE, "Steps", "text")[0], acl, **passwords)
    assert "Created /acl-trial" in output
    return DENIED not in output


@contextmanager
def running_worker(machine, store):
    """A worker that starts before the block must finish its jobs during and after the block."""
    with JobQueue(machine, workers=1) as jobs:
        jobs.submit()
        jobs.drain()
        jobs.submit(20)
        yield
        jobs.submit()
        jobs.drain()
        assert store.balance(ACCOUNT) == sum(jobs.amounts.values())


@pytest.mark.parametrize("mistyped", ["worker", "admin"])
def test_trial_reports_wrong_hash(new_zookeeper, mistyped):
    right, wrong = (entry(mistyped, password) for password in (new_zookeeper.password(mistyped), "typo"))
    assert not try_acl(new_zookeeper, new_zookeeper.acl().replace(right, wrong))


def test_open_namespace_is_secured(new_zookeeper, cleanup, tmp_path):
    zookeeper, store, acl = new_zookeeper, Files(cleanup, tmp_path), new_zookeeper.acl()
    machine = WorkerMachine(tmp_path, zookeeper, store)
    shell, (_, apply) = WorkerShell(machine), code_blocks(PAGE, "Steps", "text")
    with zookeeper.connect("admin") as admin:
        admin.delete("/zkfence")
    settings = ["ZKFENCE_ZK_AUTH_FILE", "ZKFENCE_ACL_FILE"]
    for name in settings:
        machine.edit("worker.env", name, f"UNUSED_{name}")
    machine.work("job-1 old 5")
    assert "any client can break locks" in shell.access(PAGE)

    assert "[epoch, locks]" in zookeeper.cli(*inline_code(PAGE, "Before you start", "ls [^`]+"))
    assert try_acl(zookeeper, acl)
    for name in settings:
        machine.edit("worker.env", f"UNUSED_{name}", name)
        machine.work(f"{name} old 5", f"job-1 {name} 5")
    with running_worker(machine, store):
        paste(zookeeper, apply, acl, admin="typo")  # this restricts only the top node, which the check must notice
        assert not shell.access(PAGE).startswith("ok")
        assert DENIED not in paste(zookeeper, apply, acl)

    assert shell.access(PAGE).startswith("ok")
    assert zookeeper.acls() == {acl}
    assert machine.work("job-2 old 5") == "done job-2 20"


@pytest.mark.long
def test_workers_password_is_changed(cleanup, tmp_path):
    zookeeper, store = ZooKeeper(cleanup), Files(cleanup, tmp_path)
    machine = WorkerMachine(tmp_path, zookeeper, store)
    apply = "\n".join(inline_code(PAGE, "Changing the workers' password", "(?:addauth|setAcl) [^`]+")[:2])
    old, new = entry("worker", zookeeper.password("worker")), entry("worker", "new")
    both, only_new = (zookeeper.acl().replace(old, entries) for entries in (f"{old},{new}", new))
    machine.work("job-1 old 5")

    assert all(try_acl(zookeeper, acl, worker="new") for acl in (both, only_new))
    machine.edit("zookeeper-acl", zookeeper.acl(), both)
    with running_worker(machine, store):  # it keeps the old password while another worker has the new one
        paste(zookeeper, apply, both)
        machine.edit("zookeeper-worker", zookeeper.password("worker"), "new")
        machine.work("job-2 old 5", f"other {ACCOUNT} 0")
    machine.edit("zookeeper-acl", both, only_new)
    paste(zookeeper, apply, only_new)

    assert machine.work("job-3 old 5") == "done job-3 15"
    assert zookeeper.acls() == {only_new}
    with zookeeper.connect("worker") as with_old_password, pytest.raises(NoAuthError):
        with_old_password.get("/zkfence")
