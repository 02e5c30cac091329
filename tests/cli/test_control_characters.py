"""No command prints the control characters of a name, holder or info, which may come from user data."""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

import zkfence
from zkfence import FencedLock, Grant, LockTimeout
from zkfence.cli._app import app
from zkfence.testing import LocalEnsemble
from zkfence.verify import Recorder
from zkfence_receivers import FileReceiver, MemoryReceiver, SqliteReceiver, Stamp, Token

NAME = "order-é\x1b]0;title\x07\x9b2J\u202e\nFORGED"
Run = Callable[..., str]


def printed(*arguments: object) -> str:
    """Run a command, check that its output is harmless, and return it. With ``--json``, return only the JSON."""
    result = CliRunner().invoke(app, list(map(str, arguments)), color=True)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    for line in result.output.split("\n"):
        assert line.isprintable()
        assert not line.lstrip().startswith("FORGED")
    return result.stdout if "--json" in arguments else result.output


@pytest.fixture
def run(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> Run:
    return lambda *arguments: printed(*arguments, "--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace)


@pytest.fixture
def grant(zkfence_zk: zkfence.Client, zkfence_namespace: str) -> Iterator[Grant]:
    with FencedLock(zkfence_zk, NAME, namespace=zkfence_namespace, info=NAME) as grant:
        yield grant


def test_lock_commands(run: Run, grant: Grant) -> None:
    for command in (
        ("locks", "list"),
        ("locks", "show", NAME),
        ("locks", "break", NAME, "--expect", grant.token.dotted, "--dry-run"),
        ("locks", "break", NAME, "--expect", "99.0"),
        ("epoch", "raise", "--above", "9.0", "--dry-run"),
    ):
        assert "FORGED" in run(*command)
    assert "`zkfence locks show LOCK`" in run("locks", "break", NAME)
    (lock,) = json.loads(run("locks", "list", "--json"))["in_use"]
    assert lock["lock_name"] == lock["holders"][0]["info"] == NAME
    grant.release()
    assert "order-é" in run("locks", "tidy", "--idle", "0", "--dry-run")


def test_timeout_error(grant: Grant, zkfence_zk: zkfence.Client, zkfence_namespace: str) -> None:
    """`zkfence run` prints this error."""
    (holder,) = FencedLock(zkfence_zk, NAME, namespace=zkfence_namespace).contenders()
    message = str(LockTimeout(NAME, 1.0, holder))
    assert message.count("FORGED") == 2
    assert message.isprintable()


def test_receiver_commands(tmp_path: Path) -> None:
    with FileReceiver(tmp_path) as store:
        store.claim(NAME, Stamp(Token(9), f"{NAME}/{NAME}", NAME, op=1)).write(b"data")
    (tmp_path / "unfenced").write_text("data")
    for command in (
        ("show", tmp_path, NAME),
        ("reset-mark", tmp_path, NAME, "--expect", 9, "--to", 8, "--reason", NAME, "--dry-run"),
        ("adopt", tmp_path, NAME, "--lock", f"{'0' * 32}/lock"),
        ("adopt", tmp_path, "unfenced", "--lock", f"{'0' * 32}/{NAME}", "--dry-run"),
    ):
        assert "FORGED" in printed("receiver", *command)
    assert json.loads(printed("receiver", "show", tmp_path, NAME, "--json"))["mark"]["holder"] == NAME
    assert "FORGED" in printed("get", f"{NAME} 2", "--store", tmp_path)


def test_retire_prints_a_command_that_works(run: Run, grant: Grant, tmp_path: Path) -> None:
    with SqliteReceiver(tmp_path / "store.db") as store:
        store.claim("r", grant)
    grant.release()
    hint = re.search("`zkfence (.*)`", run("receiver", "retire", f"sqlite:///{tmp_path}/store.db", "order-"))
    assert hint is not None
    locks, tidy, *rest = shlex.split(hint[1])
    assert "names removed: 1" in printed(locks, tidy, "--yes", *rest)


def test_store_and_history_paths(run: Run, tmp_path: Path) -> None:
    (directory := tmp_path / NAME.partition("\n")[0]).mkdir()
    assert "order-é" in run("check", directory)
    assert "order-é" in printed("verify", directory)


def test_verify(tmp_path: Path) -> None:
    with Recorder(tmp_path, NAME) as recorder:
        for token in (3, 2):  # the second store never saw the first write
            recorder.receiver(MemoryReceiver()).apply_stamped(NAME, b"data", Stamp(Token(token), NAME, NAME, op=1))
    assert "1. fenced: order-é" in printed("verify", tmp_path)
