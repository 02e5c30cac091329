"""Drills of docs/runbooks/repair.md: the upper bound for tokens, and the resources that stay locked out."""

import os

import pytest
import redis

import zkfence
from zkfence_receivers import FileReceiver, OutcomeUnknown, RedisReceiver, WrongNamespace

from .tools.bad_backups import must_fail
from .tools.procedures import Operator, code_blocks, inline_code

STORES = "--above-store STORE_URL --above-store ANOTHER_STORE_URL"


def test_epochs_stay_below_known_epoch_plus_locks_created_since(zkfence_ensemble, zkfence_zk, zkfence_namespace):
    def epoch(name: str, **options: bool) -> int:
        with zkfence.FencedLock(zkfence_zk, name, namespace=zkfence_namespace, **options) as grant:
            return grant.token.epoch

    known = epoch("hourly")
    created = [epoch(f"day-{n}") for n in range(5)] + [epoch(f"order-{n % 3}", temporary=True) for n in range(9)]
    assert epoch("hourly") == known  # a recent token need not have a recent epoch
    assert known < max(created) <= known + len(created)

    (repair,) = code_blocks("repair.md", "Raise the epoch")
    run = Operator({"zk1:2181,zk2:2181,zk3:2181": f"{zkfence_ensemble.hosts} --namespace {zkfence_namespace}"}).run
    run(must_fail(repair))
    run(repair.replace(STORES, "--above 1000007.0"))
    existing = 1 + 5 + 3
    assert 1_000_007 < epoch("new") <= 1_000_007 + existing + 1


def test_only_data_key_keeps_redis_resource_locked_out(zkfence_ensemble, zkfence_zk, zkfence_namespace, zkfence_redis):
    def lock(key: str) -> zkfence.FencedLock:
        return zkfence.FencedLock(zkfence_zk, f"order-{key}", namespace=zkfence_namespace, temporary=True)

    prefix = os.urandom(6).hex()
    operator = Operator(
        {
            "zk1:2181,zk2:2181,zk3:2181": f"{zkfence_ensemble.hosts} --namespace {zkfence_namespace}",
            "host=db.example dbname=shop": f"{zkfence_redis.url}?prefix={prefix}",
        }
    )
    with redis.Redis.from_url(zkfence_redis.url) as client, RedisReceiver(client, prefix=prefix) as store:
        with lock("data") as grant:
            store.claim("order-data", grant).write(b"7")
        with lock("total") as grant, (order := store.claim("order-total", grant)).pipeline() as pipeline:
            pipeline.set(order.key("total"), "7")
        adopt, retire, _ = code_blocks("repair.md", "ZooKeeper was rebuilt")
        adopt = adopt.replace(STORES, "--above 1000007.0")
        operator.run(must_fail(adopt))
        operator.run(adopt.replace("LOST ID", os.urandom(16).hex()))
        operator.run(f"{retire} --all-upgraded")
        with lock("total") as grant:
            assert client.get(store.claim("order-total", grant).key("total")) == b"7"
        with lock("data") as grant, pytest.raises(WrongNamespace):
            store.claim("order-data", grant)


def test_locked_out_file_is_imported_by_plain_copy(zkfence_zk, zkfence_namespace, tmp_path):
    interim, adopted = (zkfence.FencedLock(zkfence_zk, "report-7", namespace=f"{zkfence_namespace}/{n}") for n in "ab")
    (copy,) = code_blocks("repair.md", "Resources that stay locked out")
    with FileReceiver(tmp_path / "reports") as old, interim as grant:
        (tmp_path / "reports" / "report-7").write_bytes(b"a report")
        old.adopt("report-7", grant)  # the attribute of an adopted file names its lock, so a copy must not keep it
    create, switch = inline_code("repair.md", "Resources that stay locked out", "(?:install|mv) [^`]+")
    run = Operator({"/srv": str(tmp_path), "worker": str(os.geteuid())}).run
    run(create)
    run(f"umask 022; {copy}")
    assert (tmp_path / "reports-new" / "report-7").stat().st_mode & 0o777 == 0o600
    with FileReceiver(tmp_path / "reports-new") as new, adopted as grant:
        assert new.adopt("report-7", grant).read() == b"a report"
    assert "cannot overwrite" in run(must_fail(copy))

    run(switch)
    run(must_fail(switch))  # a second attempt must not move the new store into the old one
    with FileReceiver(tmp_path / "reports") as new, adopted as grant:
        assert new.claim("report-7", grant).read() == b"a report"


def test_locked_out_folder_is_imported_with_its_interrupted_batch(zkfence_zk, zkfence_namespace, tmp_path, monkeypatch):
    interim, adopted = (zkfence.FencedLock(zkfence_zk, "job-7", namespace=f"{zkfence_namespace}/{n}") for n in "ab")
    (copy,) = code_blocks("repair.md", "Resources that stay locked out")
    directory, rename = tmp_path / "reports" / "job-7", os.rename

    def fail_after_first_file(*arguments, **options):
        if (directory / "balance").exists():
            raise OSError(5, "Input/output error")
        rename(*arguments, **options)

    def credit(folder):
        with folder.batch() as files:
            files.write("balance", b"5")
            files.write("finished", b"job-1")

    with FileReceiver(directory.parent) as old, interim as grant, monkeypatch.context() as patch:
        patch.setattr(os, "rename", fail_after_first_file)
        with pytest.raises(OutcomeUnknown):
            credit(old.claim_folder("job-7", grant))
    assert not (directory / "finished").exists()

    with adopted as grant:
        with FileReceiver(directory.parent) as old, pytest.raises(WrongNamespace):
            old.claim_folder("job-7", grant)
        (tmp_path / "reports-new" / "job-7").mkdir(parents=True)
        for file in directory.iterdir():
            Operator({"/srv": str(tmp_path), "report-7": f"job-7/{file.name}"}).run(copy)
        with FileReceiver(tmp_path / "reports-new") as new:
            folder = new.adopt_folder("job-7", grant)
            assert {name: folder.read(name) for name in folder.names()} == {"balance": b"5", "finished": b"job-1"}
