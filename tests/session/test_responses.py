"""Tests for response handling: failing callbacks and mismatched responses must not break kazoo's connection."""

import threading

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.connection import _CONNECTION_DROP

import zkfence
from zkfence import ZooKeeperFailed
from zkfence._core._operations import Check, Children, Create, Exists, Get, Multi, Operation
from zkfence._session._kazoo import BatchResponse, KazooAdapter, SharedResponseSlot
from zkfence.testing import LocalEnsemble


def test_failing_response_callback_does_not_stop_client(zkfence_ensemble: LocalEnsemble) -> None:
    called = threading.Semaphore(0)

    def fail(answers: BatchResponse) -> None:
        called.release()
        raise LookupError

    with zkfence.connect(zkfence_ensemble.hosts) as client:
        session = client.client_id
        kazoo = KazooAdapter(client, lambda event: None)
        kazoo.send([Exists("/")], None, fail)
        assert called.acquire(timeout=60)
        client._call(_CONNECTION_DROP, None)
        kazoo.send([Exists("/")], None, fail)  # completes with a connection loss or after the reconnect
        assert called.acquire(timeout=60)
        assert client.retry(client.exists, "/")
        assert client.client_id == session


def test_empty_batch_completes_immediately() -> None:
    """A batch can be empty when no nodes remain to be checked."""
    assert BatchResponse(0, lambda answers: None).complete


@pytest.mark.parametrize("operation", [Get("/"), Create("/a", b""), Multi((Check("/"),))])
def test_mismatched_response_is_reported(operation: Operation) -> None:
    """A plain `KazooClient` mistakes the response to `add_auth` for the response to its oldest pending request."""
    answers = BatchResponse(1, lambda answers: None)
    answers.replies[0].set(True)
    (result,) = KazooAdapter(KazooClient(), lambda event: None).results([operation], answers)
    assert isinstance(result, ZooKeeperFailed)
    assert "use zkfence.connect()" in str(result)


def test_mismatched_response_fails_all_coalesced_requests() -> None:
    first, joined = BatchResponse(1, lambda answers: None), BatchResponse(1, lambda answers: None)
    first.replies[0] = shared = SharedResponseSlot(first)
    assert shared.join(joined.replies[0])
    shared.set(True)
    for answers in (first, joined):
        (result,) = KazooAdapter(KazooClient(), lambda event: None).results([Children("/a", shared=True)], answers)
        assert isinstance(result, ZooKeeperFailed)
