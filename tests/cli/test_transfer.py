"""Tests for `zkfence put` and `zkfence get`."""

import os
import pty
import subprocess
import sysconfig
from pathlib import Path

import pytest

from zkfence_receivers import FileReceiver
from zkfence_receivers.conformance import Grant, stamp

from ..tools.fresh_servers import zookeeper as zookeeper


@pytest.fixture
def shell(tmp_path):
    def shell(script, stderr=subprocess.PIPE):
        environment = os.environ | {"PATH": f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}", "TERM": "xterm"}
        return subprocess.run(
            ["sh", "-c", script], cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=stderr
        )

    return shell


@pytest.fixture
def store(tmp_path, monkeypatch):
    """Yield a file store, and set the variables that `zkfence run --store` would export."""
    ours = stamp(5)
    values = {"TOKEN": 5, "LOCK": ours.lock, "HOLDER": ours.holder, "RESOURCE": "r", "RUN_STORE": tmp_path}
    for name, value in values.items():
        monkeypatch.setenv(f"ZKFENCE_{name}", str(value))
    with FileReceiver(tmp_path) as store:
        store.claim("r", Grant(5)).write(b"old")
        yield store


def test_script_writes_and_reads_under_lock(shell, zookeeper):
    script = "zkfence put -- seq 3 && zkfence get >copy && echo 4 >>copy && zkfence put <copy"
    run = f"zkfence run dump --zk {zookeeper} --store ./store -- sh -c '{script}'"
    done = shell(f"mkdir store && {run} && zkfence get dump --store ./store")
    assert (done.stdout, done.stderr) == (b"1\n2\n3\n4\n", b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "status"),
    [
        ("zkfence put -- sh -c 'seq 500000; exit 7'", 7),
        ("zkfence put -- sh -c 'echo partial; kill -9 $$'", 137),
        ("zkfence put -- sh -c 'echo partial; kill $PPID'", 143),
        ("zkfence put -- no-such-command", 1),
        ("echo partial | zkfence put", 2),
        ("zkfence put df -h", 2),
        ("zkfence get --path >&-", 1),
        ("ZKFENCE_RUN_STORE= zkfence put -- echo new", 2),
        ("ZKFENCE_TOKEN=4 zkfence put -- echo stale", 1),
        ("zkfence get missing", 3),
        ("zkfence get >/dev/full", 1),
    ],
)
def test_failed_transfer_sets_exit_status_and_leaves_data_unchanged(shell, store, tmp_path, script, status):
    done = shell(script)
    assert (done.returncode, (tmp_path / "r").read_bytes()) == (status, b"old")
    assert b"Traceback" not in done.stderr
    assert not list(tmp_path.rglob("*.stage"))


@pytest.mark.slow
def test_get_with_path_option_prints_dataset_directory(shell, store):
    with store.claim_dataset("sales", Grant(5)).stage() as stage:
        Path(stage.path, "a").write_text("data")
    assert shell('zkfence get sales || cat "$(zkfence get sales --path)/a"').stdout == b"data"


@pytest.mark.slow
def test_get_prints_a_path_that_is_not_utf8_unchanged(shell, tmp_path):
    with FileReceiver(tmp_path / os.fsdecode(b"caf\xe9")) as store:
        store.claim("r", Grant(5)).write(b"data")
    assert shell('cat "$(zkfence get r --store ./caf* --path)"').stdout == b"data"


@pytest.mark.slow
def test_get_creates_no_store(shell, tmp_path):
    done = shell("for url in . file:new sqlite:new.db; do zkfence get r --store $url; echo $?; done")
    assert (done.stdout, list(tmp_path.iterdir())) == (b"3\n3\n3\n", [])


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="changing the owner requires root")
def test_root_reads_other_users_store_without_creating_files(shell, store, tmp_path):
    before = sorted(tmp_path.rglob("*"))
    done = shell('chown -R 65534 . && zkfence get && cat "$(zkfence get --path)" && zkfence receiver show . r')
    assert (done.returncode, done.stdout[:6], sorted(tmp_path.rglob("*"))) == (0, b"oldold", before)


@pytest.mark.slow
def test_path_printed_by_get_stays_valid_after_next_write(shell, store):
    assert shell('path=$(zkfence get --path) && zkfence put -- echo new && cat "$path"').stdout == b"old"


@pytest.mark.slow
def test_progress_is_shown_on_terminal(shell, store):
    screen, terminal = pty.openpty()
    with os.fdopen(screen, "rb", 0) as output, os.fdopen(terminal, "wb"):
        assert shell("zkfence put -- head -c 3145728 /dev/zero", stderr=terminal).returncode == 0
        assert any(b"3.0/? MiB" in line for line in output)
