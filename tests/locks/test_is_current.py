"""Tests for `zkfence.is_current`, which checks whether a stamp's sender still holds its lock."""

from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.locks.conftest import break_connection
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, InvalidStamp, Stamp, Token
from zkfence_receivers.words import Mode


@pytest.mark.parametrize("kind", [FencedLock, FencedReadLock, lambda *a, **o: FencedSemaphore(*a, permits=2, **o)])
def test_stamp_is_current_until_release(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, kind: Callable[..., FencedLock]
) -> None:
    grant = kind(zk, "a/b", namespace=zkfence_namespace).acquire()
    stamp = grant.stamp("r")
    assert zkfence.is_current(other_zk, stamp, namespace=zkfence_namespace)
    break_connection(other_zk)
    assert zkfence.is_current(other_zk, stamp, namespace=zkfence_namespace)
    grant.release()
    again = kind(zk, "a/b", namespace=zkfence_namespace).acquire()
    assert not zkfence.is_current(other_zk, stamp, namespace=zkfence_namespace)
    again.release()


def test_stamp_is_not_current_after_session_expiry(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, end_session: Callable[[KazooClient], None]
) -> None:
    grant = FencedLock(zk, "r", namespace=zkfence_namespace).acquire()
    stamp = grant.stamp("r")
    end_session(zk)
    assert not zkfence.is_current(other_zk, stamp, namespace=zkfence_namespace)
    grant.release()


def test_write_stamp_is_not_current_after_downgrade(zk: zkfence.Client, zkfence_namespace: str) -> None:
    with FencedLock(zk, "r", namespace=zkfence_namespace) as writer:
        writing, reading = writer.stamp("r"), writer.stamp("r", mode=Mode.READ)
        with writer.downgrade():
            assert not zkfence.is_current(zk, writing, namespace=zkfence_namespace)
            assert zkfence.is_current(zk, reading, namespace=zkfence_namespace)


def test_forged_stamp_is_not_current(zk: zkfence.Client, zkfence_namespace: str) -> None:
    with FencedLock(zk, "r", namespace=zkfence_namespace) as grant:
        stamp = grant.stamp("r")
        for forged in (Stamp(grant.token, stamp.lock, "another"), Stamp(Token(2**62), stamp.lock, stamp.holder)):
            assert not zkfence.is_current(zk, forged, namespace=zkfence_namespace)


def test_stamp_from_other_namespace_raises(zk: zkfence.Client, zkfence_namespace: str) -> None:
    with (
        FencedLock(zk, "r", namespace=zkfence_namespace) as grant,
        pytest.raises(InvalidStamp, match="another ZooKeeper or namespace"),
    ):
        zkfence.is_current(zk, grant.stamp("r"), namespace="/elsewhere")


@pytest.mark.parametrize(
    ("lock", "holder", "expected"),
    [
        ("", "", "no Fencing-Lock and no Fencing-Holder,"),
        ("", "me", "no Fencing-Lock,"),
        ("a/r", "", "no Fencing-Holder,"),
    ],
)
def test_stamp_without_lock_or_holder_raises(
    zk: zkfence.Client, zkfence_namespace: str, lock: str, holder: str, expected: str
) -> None:
    with pytest.raises(InvalidStamp, match=expected):
        zkfence.is_current(zk, Stamp(Token(7), lock, holder), namespace=zkfence_namespace)


def test_wrong_argument_types_are_rejected(zk: zkfence.Client, zkfence_namespace: str) -> None:
    with FencedLock(zk, "r", namespace=zkfence_namespace) as grant:
        given: Any
        message = r"zkfence\.connect\(\).* str|Stamp\.from_headers\(.*\), got (Grant|dict)"
        for given in ((zk, grant), (zk, grant.stamp("r").to_headers()), ("127.0.0.1:2181", grant.stamp("r"))):
            with pytest.raises(TypeError, match=message):
                zkfence.is_current(*given)
