"""Tests for the negotiated session timeout."""

import logging
import sys
from collections.abc import Callable, Iterator
from types import FrameType, SimpleNamespace

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.connection import _CONNECTION_DROP

import zkfence
from tests.tools.waiting import eventually
from zkfence._client import _session_timeout
from zkfence._client._session_timeout import negotiated_timeout_of
from zkfence.testing import LocalEnsemble

Connect = Callable[..., zkfence.Client]


@pytest.fixture
def plain_kazoo(zkfence_ensemble: LocalEnsemble) -> Iterator[KazooClient]:
    client = KazooClient(zkfence_ensemble.hosts, timeout=17.0)
    yield client
    client.stop()
    client.close()


def timeout_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the log messages about the session timeout, ignoring unrelated connection warnings."""
    return [message for message in caplog.messages if "a session timeout" in message]


@pytest.mark.parametrize(
    ("requested", "negotiated"), [pytest.param(0.05, 0.4, marks=pytest.mark.slow), (17.3, 17.3), (1000.0, 60.0)]
)
def test_negotiated_timeout_comes_from_server(
    connect: Connect, requested: float, negotiated: float, caplog: pytest.LogCaptureFixture
) -> None:
    client = connect(session_timeout=requested)
    assert client.negotiated_timeout == negotiated == negotiated_timeout_of(client)
    if requested == negotiated:
        assert not timeout_warnings(caplog)
    else:
        [warning] = timeout_warnings(caplog)
        assert f"a session timeout of {negotiated:g} s instead of {requested:g} s" in warning


def test_negotiated_timeout_is_set_before_listeners_run(zkfence_ensemble: LocalEnsemble) -> None:
    client = zkfence.Client(zkfence_ensemble.hosts, 500.0)
    assert client.negotiated_timeout is None
    seen: list[float | None] = []
    client.add_listener(lambda state: seen.append(client.negotiated_timeout))
    with client:
        client.start()
        assert seen == [60.0]


@pytest.mark.slow
def test_renegotiation_updates_timeout_and_warns_once_per_value(
    connect: Connect,
    killable: LocalEnsemble,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> None:
    caplog.set_level(logging.WARNING, "zkfence")
    client = connect(killable.hosts, session_timeout=0.1)  # a short timeout retries sooner if the server is not ready
    assert client.negotiated_timeout == 0.4
    settings = killable.nodes[0].folder / "zoo.cfg"
    original = settings.read_text()
    request.addfinalizer(lambda: settings.write_text(original))
    settings.write_text(original.replace("minSessionTimeout=400", "minSessionTimeout=3000"))
    killable.nodes[0].restart()
    eventually(lambda: client.connected and client.negotiated_timeout == 3.0, "connected again")
    client._call(_CONNECTION_DROP, None)
    client.retry(client.exists, "/")
    killable.nodes[0].kill()
    first, second = timeout_warnings(caplog)
    assert ("0.4 s" in first, "3 s" in second) == (True, True)


def test_plain_kazoo_client_has_no_timeout_before_start(plain_kazoo: KazooClient) -> None:
    assert negotiated_timeout_of(plain_kazoo) is None
    plain_kazoo.start()
    assert negotiated_timeout_of(plain_kazoo) == 17.0


def test_timeout_is_read_from_connected_plain_kazoo_client(plain_kazoo: KazooClient) -> None:
    plain_kazoo.start()
    plain_kazoo.exists("/")
    assert negotiated_timeout_of(plain_kazoo) == 17.0


def test_timeout_is_read_when_connection_thread_is_between_calls(
    plain_kazoo: KazooClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    current_frames = sys._current_frames

    def preempted_in_loop() -> dict[int, FrameType]:
        thread = plain_kazoo._connection._connection_routine.ident
        frame = current_frames()[thread]
        while frame.f_code.co_name != "_connect_attempt":
            frame = frame.f_back
        return {thread: frame}

    plain_kazoo.start()
    plain_kazoo.exists("/")
    monkeypatch.setattr(sys, "_current_frames", preempted_in_loop)
    monkeypatch.setattr(_session_timeout, "time", SimpleNamespace(sleep=lambda _: monkeypatch.undo()))  # lets it run
    assert negotiated_timeout_of(plain_kazoo) == 17.0


def test_plain_kazoo_timeout_is_known_after_next_reconnect(
    plain_kazoo: KazooClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    from zkfence._client import _session_timeout

    monkeypatch.setattr(_session_timeout, "_from_loop", lambda connection: None)
    plain_kazoo.start()
    assert negotiated_timeout_of(plain_kazoo) is None
    plain_kazoo._call(_CONNECTION_DROP, None)
    eventually(lambda: negotiated_timeout_of(plain_kazoo) == 17.0, "it was connected again")
