"""Tests for `zkfence epoch raise` and `zkfence namespace adopt`, including the commands that errors suggest."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import Result
from kazoo.security import make_digest_acl
from typer.testing import CliRunner

import zkfence
from zkfence import FencedLock, Token
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble
from zkfence_receivers import FileReceiver, MemoryReceiver, Receiver, Refused, TokenRegressed, WrongNamespace

MAIN = "from zkfence.cli import main; main()"
PLAIN: dict[str, str | None] = {"ZKFENCE_ZK": None, "ZKFENCE_ZK_AUTH": None}


def run(command: str, *, answer: str = "", hosts: str = "") -> subprocess.CompletedProcess[str]:
    """Run a `zkfence` command line in a subprocess, with ``hosts`` as ZKFENCE_ZK."""
    program, *arguments = shlex.split(command)
    assert program == "zkfence"
    plain = {name: value for name, value in os.environ.items() if not name.startswith("ZKFENCE_ZK")}
    return subprocess.run(
        [sys.executable, "-c", MAIN, *arguments],
        input=answer, capture_output=True, text=True, timeout=60,
        env=plain | ({"ZKFENCE_ZK": hosts} if hosts else {}),
    )  # fmt: skip


class RestorableZooKeeper:
    """A ZooKeeper server whose data can be backed up, restored and wiped."""

    def __init__(self, ensemble: LocalEnsemble, folder: Path) -> None:
        self._ensemble = ensemble
        self._data = ensemble.nodes[0].folder / "data" / "version-2"
        self._copy = folder / "copy"
        self.hosts = ensemble.hosts

    def copy(self) -> None:
        self._ensemble.stop()
        shutil.copytree(self._data, self._copy)
        self._ensemble.restart()

    def restore(self) -> None:
        self.wipe(restart=False)
        shutil.copytree(self._copy, self._data)
        self._ensemble.restart()

    def wipe(self, *, restart: bool = True) -> None:
        self._ensemble.stop()
        shutil.rmtree(self._data)
        if restart:
            self._ensemble.restart()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RestorableZooKeeper]:
    with LocalEnsemble() as ensemble:
        yield RestorableZooKeeper(ensemble, tmp_path)


@pytest.fixture
def stores(tmp_path: Path) -> Iterator[list[Receiver]]:
    with FileReceiver(tmp_path / "store") as files:
        yield [files, MemoryReceiver()]


def write(hosts: str, stores: list[Receiver], lock: str, times: int = 1) -> Token:
    """Acquire the lock, then claim and write in every store, ``times`` times. Return the last token."""
    with zkfence.connect(hosts) as zk:
        for time in range(times):
            with FencedLock(zk, lock).acquire(timeout=60) as grant:
                for store in stores:
                    report = store.claim(f"report of {lock}", grant)
                    report.write(b"%d by %s" % (time, grant.token.dotted.encode()))
                    assert report.read() == b"%d by %s" % (time, grant.token.dotted.encode())
    return grant.token


def refused(hosts: str, stores: list[Receiver], lock: str) -> Refused:
    errors = []
    with zkfence.connect(hosts) as zk, FencedLock(zk, lock).acquire(timeout=60) as grant:
        for store in stores:
            with pytest.raises(Refused) as caught:
                store.claim(f"report of {lock}", grant)
            errors.append(caught.value)
    assert len({(type(error), str(error)) for error in errors}) == 1
    return errors[0]


@pytest.mark.slow
def test_namespace_adopt_recovers_from_wiped_zookeeper(server: RestorableZooKeeper, stores: list[Receiver]) -> None:
    last = {lock: write(server.hosts, stores, lock, times=3) for lock in ("a", "b")}
    server.wipe()

    error = refused(server.hosts, stores, "b")
    assert isinstance(error, WrongNamespace)
    assert error.mark is not None
    lost = error.mark.lock.partition("/")[0]
    assert error.command == f"zkfence namespace adopt --id {lost} --above {last['b'].epoch + 1_000_000}.0"
    assert f"`{error.command}`" in str(error)

    result = run(error.command, answer="y\n", hosts=server.hosts)
    assert result.returncode == 0, result.stderr
    assert f"->  {lost}" in result.stdout
    assert "permanently down" in result.stdout
    assert "audit:" in result.stderr
    for lock in ("a", "b", "new"):
        token = write(server.hosts, stores, lock, times=2)
        assert token > last["b"]
        for store in stores:
            mark = store.mark(f"report of {lock}")
            assert mark is not None
            assert (mark.token, mark.lock) == (token, f"{lost}/{lock}")


@pytest.mark.slow
def test_epoch_raise_recovers_from_restored_backup(server: RestorableZooKeeper, stores: list[Receiver]) -> None:
    for lock in ("a", "b"):
        write(server.hosts, stores, lock)
    server.copy()
    last = {lock: write(server.hosts, stores, lock, times=3) for lock in ("a", "b", *(f"day-{n}" for n in range(6)))}
    server.restore()

    error = refused(server.hosts, stores, "a")
    assert isinstance(error, TokenRegressed)
    assert error.command.endswith(f" --zk {server.hosts} --namespace /zkfence")
    for part in (error.stamp.token.dotted, last["a"].dotted, f"`{error.command}`"):
        assert part in str(error)

    result = run(error.command, answer="y\n")
    assert result.returncode == 0, result.stderr
    for lock in (*reversed(last), "new"):
        assert write(server.hosts, stores, lock, times=2) > max(last.values())


# --- prompts, options and exit codes -----------------------------------------------------------------------------


@pytest.fixture
def namespace(zkfence_zk: zkfence.Client, zkfence_namespace: str) -> str:
    """Return a namespace with one lock that has issued token 1.0."""
    with FencedLock(zkfence_zk, "a", namespace=zkfence_namespace):
        return zkfence_namespace


def invoke(ensemble: LocalEnsemble, namespace: str, command: str, answer: str = "") -> Result:
    """Run a command in this process, which is faster than a subprocess."""
    return CliRunner().invoke(
        app, shlex.split(f"{command} --zk {ensemble.hosts} --namespace {namespace}"), input=answer, env=PLAIN
    )


def epoch(zk: zkfence.Client, namespace: str) -> int:
    return int(zk.get(f"{namespace}/epoch")[0])


def test_epoch_raise_requires_confirmation(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, namespace: str
) -> None:
    for answer in ("n\n", ""):
        result = invoke(zkfence_ensemble, namespace, "epoch raise --above 7.41", answer)
        assert result.exit_code == 1
        assert "1  ->  7" in result.stdout
    assert epoch(zkfence_zk, namespace) == 1
    assert invoke(zkfence_ensemble, namespace, "epoch raise --above 7.41 --dry-run").exit_code == 0
    assert epoch(zkfence_zk, namespace) == 1
    assert invoke(zkfence_ensemble, namespace, "epoch raise --above 7.41 --yes").exit_code == 0
    assert epoch(zkfence_zk, namespace) == 7


def test_repair_exits_with_status_3_if_lock_is_still_held(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, namespace: str
) -> None:
    with FencedLock(zkfence_zk, "a", namespace=namespace) as grant:
        result = invoke(zkfence_ensemble, namespace, f"epoch raise --above {int(grant.token)} --yes --json --wait 0.2")
        assert result.exit_code == 3
        report = json.loads(result.stdout)
        (remaining,) = report.pop("remaining")
        assert (remaining["lock_name"], remaining["path"]) == ("a", grant.path)
        assert report == {
            "above": str(grant.token),
            "namespace": namespace,
            "former_id": grant.stamp("r").lock.partition("/")[0],
            "namespace_id": grant.stamp("r").lock.partition("/")[0],
            "former_epoch": 1,
            "epoch": 1,
            "locks": 1,
            "retired": 0,
            "objections": [],
            "dry_run": False,
        }
        assert "waiting for lock 'a'" in result.stderr
    assert invoke(zkfence_ensemble, namespace, "epoch raise --above 1.0 --yes").exit_code == 0


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("epoch raise --above 4294967295.0", "reset-mark"),
        ("epoch raise --above 4294967290.0", "--force"),
        ("namespace adopt --id a/b --above 7.0", "not a namespace id"),
    ],
)
def test_unsafe_repair_is_rejected_even_with_yes_flag(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, namespace: str, command: str, message: str
) -> None:
    result = invoke(zkfence_ensemble, namespace, f"{command} --yes")
    assert result.exit_code == 1
    assert message in result.stderr
    assert "Traceback" not in result.stderr
    assert epoch(zkfence_zk, namespace) == 1


@pytest.mark.parametrize("token", ["0", "0.0", "-1", "1.5.2", "1_0", "07", "1.2147483648", "4294967296.0", "x", "1e3"])
def test_invalid_token_is_usage_error(token: str) -> None:
    result = CliRunner().invoke(app, ["epoch", "raise", "--zk", "127.0.0.1:1", f"--above={token}"])
    assert result.exit_code == 2
    assert "a token must be" in result.stderr


def test_missing_hosts_error_names_option() -> None:
    result = CliRunner().invoke(app, ["epoch", "raise", "--above", "1.5"], env=PLAIN)
    assert result.exit_code == 2
    assert "--zk" in result.stderr


def test_missing_namespace_error_suggests_adopt_command(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    result = invoke(zkfence_ensemble, zkfence_namespace, "epoch raise --above 1.5 --yes")
    assert result.exit_code == 1
    assert "namespace adopt" in result.stderr


def test_credentials_are_read_from_environment(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: zkfence.Client, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    zkfence_zk.add_auth("digest", "worker:secret")
    private = [make_digest_acl("worker", "secret", all=True)]
    with FencedLock(zkfence_zk, "a", namespace=zkfence_namespace, acl=private):
        pass
    refused = invoke(zkfence_ensemble, zkfence_namespace, "epoch raise --above 1.5 --yes")
    assert refused.exit_code == 1
    assert "AccessDenied" in refused.stderr
    monkeypatch.setitem(PLAIN, "ZKFENCE_ZK_AUTH", "digest:worker:secret")
    result = invoke(zkfence_ensemble, zkfence_namespace, "epoch raise --above 1.5 --yes")
    assert result.exit_code == 0, result.stderr
    assert "secret" not in result.stdout + result.stderr
