"""Backward compatibility of the lock data stored in ZooKeeper, as recorded by `write_zookeeper`."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

import zkfence
from zkfence import FencedLock, Token

from ..tools.waiting import eventually
from .tools.zookeeper_data import ensemble_with

STORED = sorted(Path(__file__).parent.glob("*/zookeeper.snapshot"))


@pytest.fixture(scope="module", params=STORED, ids=lambda path: path.parent.name)
def release(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture(scope="module")
def recorded(release: Path) -> dict[str, Any]:
    """The recorded locks, their last tokens, and the contenders of the held lock."""
    return json.loads(release.with_suffix(".json").read_text())


@pytest.fixture(scope="module")
def client(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[zkfence.Client]:
    with (
        ensemble_with(release.read_bytes(), tmp_path_factory.mktemp("zookeeper")) as ensemble,
        zkfence.connect(ensemble.hosts) as client,
    ):
        yield client


def test_old_contenders_are_listed_and_block_acquisition(client: zkfence.Client, recorded: dict[str, Any]) -> None:
    lock = FencedLock(client, "held")
    listed = [asdict(each) for each in lock.contenders()]
    assert [each | before for before, each in zip(recorded["held"], listed, strict=True)] == listed, "and perhaps more"
    assert lock.try_acquire() is None
    for each in recorded["held"]:
        client.delete(each["path"])  # the contenders were killed, but their sessions take a minute to expire
    with lock.acquire(timeout=30) as grant:
        assert grant.token > max(each["token"] for each in recorded["held"])


def test_tokens_of_every_lock_keep_increasing(client: zkfence.Client, recorded: dict[str, Any]) -> None:
    for kind, namespace, name, options in recorded["locks"]:
        lock = getattr(zkfence, kind)(client, name, namespace=namespace, **options)
        with lock.acquire(timeout=30) as grant:
            last = Token.parse(recorded["last"][grant.stamp("any").lock])  # keyed by the lock ID that stores record
            assert grant.token > last, name
            if "temporary" not in options:  # ZooKeeper had removed the temporary locks
                assert (grant.token.epoch > last.epoch) == (name == "comes to the end"), f"{name}: its sequence goes on"


def test_tokens_of_held_temporary_locks_keep_increasing(client: zkfence.Client, recorded: dict[str, Any]) -> None:
    def token_of(name: str) -> Token:
        with FencedLock(client, name, temporary=True).acquire(timeout=60) as grant:
            return grant.token

    if "temporary" not in recorded:
        pytest.skip("this release has no temporary locks")
    for name, held in recorded["temporary"].items():
        lock, path = FencedLock(client, name, temporary=True), str(Path(held[0]["path"]).parents[1])
        tokens = [each["token"] for each in held]
        assert [each.token for each in lock.contenders()] == tokens
        assert lock.try_acquire() is None
        with ThreadPoolExecutor() as pool:
            waiters = [pool.submit(token_of, name)] if name.endswith("joined") else []
            queued = len(held) + len(waiters)
            eventually(lambda lock=lock, queued=queued: len(lock.contenders()) == queued, "all are queued")
            for each in held:
                client.delete(each["path"])
        tokens += [each.result() for each in waiters]
        eventually(lambda path=path: not client.exists(path), "ZooKeeper removes the lock")
        tokens.append(token_of(name))
        assert tokens == sorted(set(tokens)), name
