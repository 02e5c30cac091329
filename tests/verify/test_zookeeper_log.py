"""Tests for reading and merging the transaction logs of ZooKeeper servers."""

import struct
from pathlib import Path

import pytest

from zkfence.verify import HistoryError, Nodes

COUNTER = "/zkfence/locks/a/1"
CREATE2 = 15


def path_of(number: int, counter: str) -> str:
    return f"{counter}/x-{number:010d}"


def log(directory: Path, name: str, *zxids: int, counter: str = COUNTER) -> Path:
    """Write a server's transaction log, in which each zxid creates the node with that sequence number."""
    records = b""
    for zxid in zxids:
        path = path_of(zxid, counter).encode()
        body = struct.pack(">qiqqi", 7, 1, zxid, 0, CREATE2) + struct.pack(">i", len(path)) + path
        records += struct.pack(">qi", 0, len(body)) + body + b"B"
    place = directory / name
    place.mkdir(exist_ok=True)
    (place / f"log.{zxids[0]:x}").write_bytes(struct.pack(">4siq", b"ZKLG", 2, 0) + records + bytes(64))
    return place


def numbers(nodes: Nodes) -> list[int]:
    return [node.number for node in nodes.by_lock["/zkfence/locks/a"]]


def test_gaps_are_filled_from_other_servers(tmp_path: Path) -> None:
    logs = log(tmp_path, "one", 1, 2, 5), log(tmp_path, "two", 1, 2, 3, 4), log(tmp_path, "three", 3, 4, 5)
    assert numbers(Nodes.read(*logs)) == [1, 2, 3, 4, 5]


def test_uncommitted_transaction_of_killed_leader_is_dropped(tmp_path: Path) -> None:
    logs = log(tmp_path, "leader", 1, 2, 3), log(tmp_path, "two", 1, 2, 4), log(tmp_path, "three", 1, 2, 4)
    assert numbers(Nodes.read(*logs)) == [1, 2, 4]
    assert numbers(Nodes.read(logs[0])) == [1, 2, 3]


def test_transactions_logged_twice_are_deduplicated(tmp_path: Path) -> None:
    log(tmp_path, "one", 1, 2, 3, 4)
    assert numbers(Nodes.read(log(tmp_path, "one", 3, 4, 5))) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("name", ["9" * 5000, "4294967296", "0", "-1", "٣", "x"])
def test_invalid_counter_path_is_ignored(tmp_path: Path, name: str) -> None:
    place = log(tmp_path, "one", 1, counter=f"/zkfence/locks/a/{name}")
    assert Nodes.read(place).by_lock == {}


def test_corrupt_log_is_named_in_error(tmp_path: Path) -> None:
    place = log(tmp_path, "one", 1)
    (place / "log.2").write_bytes(b"what is this, and where does it come from?")
    with pytest.raises(HistoryError, match=r"log\.2"):
        Nodes.read(place)
