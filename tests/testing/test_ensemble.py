"""Tests for `LocalEnsemble`: startup, fault injection, restart and cleanup."""

import re
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble, LocalNode, ServerFailed
from zkfence_receivers.testing import _server
from zkfence_receivers.testing._signals import has_exited
from zkfence_receivers.testing._wait import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def one_node() -> Iterator[LocalEnsemble]:
    with LocalEnsemble(1) as ensemble:
        yield ensemble


@pytest.fixture
def long_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `role` wait longer, because it returns ``None`` for a server that is merely slow."""
    monkeypatch.setattr("zkfence.testing._node._PROBE_TIMEOUT", 5.0)


def follows(node: LocalNode) -> bool:
    return wait_until(lambda: node.role() == "follower", timeout=60.0)


@pytest.mark.usefixtures("long_probe_timeout")
def test_single_server_runs_standalone(one_node: LocalEnsemble) -> None:
    [node] = one_node.nodes
    assert node.role() == "standalone"
    assert one_node.leader() is node
    assert one_node.followers() == []
    assert one_node.hosts == f"127.0.0.1:{node.port}"
    with one_node.client() as zk:
        zk.create("/served", b"yes", ephemeral=True)
        assert zk.get("/served")[0] == b"yes"


@pytest.mark.usefixtures("long_probe_timeout")
def test_start_waits_for_leader_and_followers(three_nodes: LocalEnsemble) -> None:
    # This is the first test to use the ensemble, so only start() has waited for it.
    assert sorted(str(node.role()) for node in three_nodes.nodes) == ["follower", "follower", "leader"]
    assert three_nodes.leader() not in three_nodes.followers()
    assert re.fullmatch(r"127\.0\.0\.1:\d+(,127\.0\.0\.1:\d+){2}", three_nodes.hosts)


def test_listens_only_on_loopback(ensemble3: LocalEnsemble) -> None:
    listening = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            address, port = fields[1].split(":")
            if fields[3] == "0A":  # LISTEN
                listening.add((int(port, 16), address))
    configured = (ensemble3.nodes[0].folder / "zoo.cfg").read_text()
    ports = {node.port for node in ensemble3.nodes} | {int(port) for port in re.findall(r":(\d+)", configured)}
    assert len(ports) == 9
    loopback = {"0100007F", "0000000000000000FFFF00000100007F"}
    assert {address for port, address in listening if port in ports} <= loopback


def test_session_timeout_above_twenty_ticks_is_granted(one_node: LocalEnsemble) -> None:
    with one_node.client(session_timeout=30.0) as zk:
        assert zk.client_id is not None
        [session] = [line for line in zk.command(b"cons").splitlines() if f"sid=0x{zk.client_id[0]:x}," in line]
        assert "to=30000," in session


def test_killed_leader_is_replaced_and_rejoins_as_follower(ensemble3: LocalEnsemble) -> None:
    with ensemble3.client() as zk:
        zk.create("/before")
    old = ensemble3.leader()
    old.kill()
    assert not old.running
    assert old.role() is None
    ensemble3.wait_for_quorum()
    assert ensemble3.leader() is not old
    with ensemble3.client() as zk:
        zk.create("/after")
    old.restart()
    assert follows(old)
    with ensemble3.client(hosts=old.address) as zk:
        zk.sync("/")
        assert {"before", "after"} <= set(zk.get_children("/"))


@pytest.mark.usefixtures("long_probe_timeout")
def test_resumed_old_leader_is_not_reported_as_leader(ensemble3: LocalEnsemble) -> None:
    old = ensemble3.leader()
    old.pause()
    assert old.running
    assert old.role() is None
    ensemble3.wait_for_quorum()
    new = ensemble3.leader()
    assert new is not old
    old.resume()
    assert ensemble3.leader() is new
    assert follows(old)


def test_session_survives_election(ensemble3: LocalEnsemble) -> None:
    with ensemble3.client(session_timeout=20.0) as zk:
        zk.create("/survivor", ephemeral=True)
        before = zk.client_id
        states: list[str] = []
        zk.add_listener(states.append)
        ensemble3.leader().kill()
        ensemble3.wait_for_quorum()
        # `zk.connected` stays true until the client notices the disconnection.
        assert wait_until(lambda: states[-1:] == ["CONNECTED"], timeout=18.0)
        assert zk.client_id == before
        assert zk.exists("/survivor")


@pytest.mark.usefixtures("long_probe_timeout")
def test_no_quorum_without_majority(ensemble3: LocalEnsemble) -> None:
    killed, paused, left = ensemble3.nodes
    killed.kill()
    paused.pause()
    assert wait_until(lambda: left.role() is None, timeout=60.0)
    with pytest.raises(ServerFailed, match="no client"):
        ensemble3.wait_for_quorum(timeout=1.0)
    with pytest.raises(ServerFailed, match="no leader"):
        ensemble3.leader(timeout=0.0)


def test_role_ignores_unrelated_process_listening_on_server_port(one_node: LocalEnsemble) -> None:
    [node] = one_node.nodes
    node.kill()
    with socket.create_server(("127.0.0.1", node.port)) as listener:
        listener.settimeout(5.0)
        stranger = threading.Thread(target=pretend_to_lead, args=(listener,))
        stranger.start()
        assert node.role() is None
        with socket.create_connection(("127.0.0.1", node.port)) as connection:
            connection.sendall(b"srvr")
            assert connection.recv(100) == b"Mode: leader\n"
        stranger.join()
    node.restart()
    one_node.wait_for_quorum()


def pretend_to_lead(listener: socket.socket) -> None:
    connection, _ = listener.accept()
    with connection:
        connection.recv(4)
        connection.sendall(b"Mode: leader\n")


def test_restart_keeps_data_and_ports(one_node: LocalEnsemble) -> None:
    hosts = one_node.hosts
    with one_node.client() as zk:
        zk.create("/kept", b"1")
    for restart in (one_node.nodes[0].restart, one_node.restart):
        restart()
        assert one_node.hosts == hosts
        one_node.wait_for_quorum()
        with one_node.client() as zk:
            assert zk.get("/kept")[0] == b"1"


def test_paused_server_can_be_stopped_and_restarted(one_node: LocalEnsemble) -> None:
    [node] = one_node.nodes
    node.pause()
    node.stop()
    assert not node.running
    with pytest.raises(ServerFailed, match="not running"):
        node.pause()
    node.restart()
    one_node.wait_for_quorum()


def test_close_cleans_up_with_non_ascii_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    top = tmp_path / "Müller \\u0041 \N{CAT FACE}"
    top.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(top))
    monkeypatch.setenv("LC_ALL", "C")  # restricts Java to ASCII file names
    ensemble = LocalEnsemble(1)
    ensemble.start()
    [node] = ensemble.nodes
    assert (node.folder / "data" / "version-2").is_dir()
    pid, workspace = node.pid, node.folder.parent
    assert workspace.is_dir()
    node.pause()
    ensemble.close()
    ensemble.close()
    assert has_exited(pid)
    assert not workspace.exists()
    assert list(tmp_path.iterdir()) == [top]
    with pytest.raises(ServerFailed, match="was not started"):
        _ = ensemble.hosts


def test_second_start_is_rejected(one_node: LocalEnsemble) -> None:
    with pytest.raises(ServerFailed, match="already started"):
        one_node.start()
    with pytest.raises(ServerFailed, match="already running"):
        one_node.nodes[0].start()


def test_arguments_are_applied_to_server_config() -> None:
    options = {"durable": False, "tick_time": 0.1, "max_session_timeout": 7.0, "heap": "48m"}
    with LocalEnsemble(1, **options, config={"jute.maxbuffer": 2_000_000, "initLimit": 9}) as ensemble:
        with ensemble.client() as zk:
            settings = dict(line.partition("=")[::2] for line in zk.command(b"conf").splitlines())
            environment = zk.command(b"envi")
        written = (ensemble.nodes[0].folder / "zoo.cfg").read_text().splitlines()
    assert (settings["tickTime"], settings["maxSessionTimeout"], settings["maxClientCnxns"]) == ("100", "7000", "0")
    assert {"forceSync=no", "initLimit=9", "jute.maxbuffer=2000000"} <= set(written)
    assert re.search(r"os.memory.max=4\dMB", environment)


def test_empty_ensemble_is_rejected() -> None:
    with pytest.raises(ValueError, match="at least one"):
        LocalEnsemble(0)


def test_port_conflict_is_retried_with_new_port(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as blocker:
        taken = blocker.getsockname()[1]
        port_sets = iter([[taken, *_server.free_ports(2)], _server.free_ports(3)])
        monkeypatch.setattr("zkfence.testing._ensemble.free_ports", lambda count: next(port_sets))
        with LocalEnsemble(1) as ensemble:
            assert ensemble.nodes[0].port != taken
            ensemble.wait_for_quorum()
