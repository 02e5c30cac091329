"""A huge file that is given by mistake gets a clear error, even under a memory limit."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.tiers import slow
from zkfence.verify import Recorder, read_history
from zkfence_receivers import FileReceiver

COMMANDS = {
    "secret": ("ZKFENCE_ZK_AUTH_FILE=log.1 zkfence locks list --zk 127.0.0.1:1", "larger than 1 MiB"),
    "piped secret": ("ZKFENCE_ZK_AUTH_FILE=<(yes) zkfence locks list --zk 127.0.0.1:1", "larger than 1 MiB"),
    "stamp": ("zkfence receiver adopt store report --stamp - < log.1", "larger than 1 MiB"),
    "history": ("zkfence verify log.1", "not a history file"),
    "transaction log": ("zkfence verify history --zk-log .", "not a ZooKeeper transaction log"),
}


@pytest.mark.parametrize("kind", slow(*COMMANDS))
def test_huge_file_is_rejected_without_reading_it(tmp_path, monkeypatch, kind):
    command, message = COMMANDS[kind]
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    FileReceiver(tmp_path / "store").close()
    with Recorder(tmp_path / "history") as recorder:
        recorder.invoke("acquire", lock="a", mode="write")
    with (tmp_path / "log.1").open("wb") as file:
        file.truncate(4 * 2**30)  # sparse
    limited = ["bash", "-c", f"ulimit -v 1000000; {command}"]
    done = subprocess.run(limited, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode
    assert message in " ".join(done.stderr.split())
    assert "Traceback" not in done.stderr


def test_history_with_longest_lines_is_readable(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["\x01" * 2**17])  # Linux's limit for an argument; each character is escaped
    with Recorder(tmp_path) as recorder:
        recorder.invoke("acquire", lock="a", mode="write").fail("x" * 2**21)
    assert len(read_history(tmp_path).operations) == 1
