"""Failover tests on a three-server ensemble."""

import re
import threading
from collections.abc import Iterator

import pytest
from kazoo.exceptions import ConnectionLoss, NotReadOnlyCallError
from kazoo.protocol.states import KeeperState

import zkfence
from tests.tools.waiting import eventually
from zkfence.testing import LocalEnsemble

pytestmark = pytest.mark.slow


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    """Yield an ensemble whose servers serve reads, using local sessions, when they lose the quorum."""
    local = {"localSessionsEnabled": "true", "localSessionsUpgradingEnabled": "true"}
    with LocalEnsemble(3, durable=False, config=local, jvm_options=["-Dreadonlymode.enabled=true"]) as ensemble:
        yield ensemble


def test_session_survives_leader_failure(ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    with zkfence.connect(ensemble.hosts, session_timeout=20.0) as client:
        session = client.client_id
        client.create(zkfence_namespace, ephemeral=True)
        errors: list[BaseException] = []
        over = threading.Event()

        def send_requests() -> None:
            try:
                while not over.is_set():
                    try:
                        assert client.get(zkfence_namespace)[0] == b""
                    except ConnectionLoss:
                        client.handler.sleep_func(0.02)
            except BaseException as error:
                errors.append(error)

        threads = [threading.Thread(target=send_requests) for _ in range(4)]
        for thread in threads:
            thread.start()
        leader = ensemble.leader()
        leader.kill()
        ensemble.wait_for_quorum()
        client.retry(client.create, f"{zkfence_namespace}-2", ephemeral=True)
        over.set()
        for thread in threads:
            thread.join()
        assert not errors
        assert client.client_id == session
        leader.restart()
        leader.wait_until_serving()


def test_read_only_client_switches_to_writable_server(
    ensemble: LocalEnsemble,
) -> None:
    cut_off, *others = ensemble.nodes
    for node in others:
        node.pause()
    configuration = cut_off.folder / "zoo.cfg"
    # Isolate the server by giving it unused peer addresses. (A server that was once in the quorum would reject
    # sessions.)
    configuration.write_text(re.sub(r"(?m)^(server\.\d+=)127\.0\.0\.1", r"\g<1>127.0.0.2", configuration.read_text()))
    cut_off.restart()
    with zkfence.connect(ensemble.hosts, session_timeout=6.0, read_only=True, randomize_hosts=False) as reader:
        assert reader.client_state == KeeperState.CONNECTED_RO
        assert reader.exists("/zookeeper") is not None
        with pytest.raises(NotReadOnlyCallError):
            reader.create("/x")
        for node in others:
            node.resume()
        # Until the first write, a follower's zxid is 0, so it rejects a client that has seen any other.
        with zkfence.connect(",".join(node.address for node in others), connect_timeout=60) as writer:
            writer.retry(writer.ensure_path, "/written")

        def can_write() -> bool:
            assert reader.retry(reader.exists, "/zookeeper") is not None  # keeps the connection busy during the search
            return reader.client_state == KeeperState.CONNECTED

        eventually(can_write, "the client finds a writable server")
