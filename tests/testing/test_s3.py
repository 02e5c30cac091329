"""Tests for `LocalS3` and `LocalMoto`: startup, restart and cleanup."""

import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from zkfence_receivers.testing import LocalMoto, LocalS3, ServerFailed, ServerNotFound
from zkfence_receivers.testing._signals import has_exited
from zkfence_receivers.testing._wait import wait_until

Kind = type[LocalS3] | type[LocalMoto]
BOTH = pytest.mark.parametrize("kind", [LocalS3, LocalMoto])


@BOTH
@pytest.mark.long
def test_stores_objects_and_cleans_up(kind: Kind) -> None:
    with kind() as server, closing(server.client()) as client:
        assert client.put_object(Bucket=server.bucket, Key="key", Body=b"data")
        folder, pid, litter = server.folder, server.pid, litter_of(server.folder)
        assert server.running
    assert has_exited(pid)
    assert not folder.parent.exists()
    assert not any(path.exists() for path in litter)
    assert not server.running
    server.close()


def litter_of(folder: Path) -> list[Path]:
    listed = folder / "litter"
    return [Path(path) for path in listed.read_text().split()] if listed.exists() else []


@pytest.mark.long
def test_seaweedfs_keeps_acknowledged_writes_after_kill() -> None:
    with LocalS3() as server, closing(server.client()) as client:
        for number in range(20):
            client.put_object(Bucket=server.bucket, Key=f"key-{number}", Body=b"%d" % number)
        server.kill()
        assert not server.running
        server.restart()
        for number in range(20):
            with closing(client.get_object(Bucket=server.bucket, Key=f"key-{number}")["Body"]) as body:
                assert body.read() == b"%d" % number


@BOTH
@pytest.mark.long
def test_many_buckets_are_writable(kind: Kind) -> None:
    with kind() as server, closing(server.client(retries={"total_max_attempts": 1})) as client:
        for number in range(12):
            client.create_bucket(Bucket=f"bucket-{number}")
            client.put_object(Bucket=f"bucket-{number}", Key="key", Body=b"data")


@pytest.mark.long
def test_moto_is_empty_after_restart() -> None:
    with LocalMoto() as server, closing(server.client()) as client:
        client.put_object(Bucket=server.bucket, Key="key", Body=b"data")
        server.kill()
        server.restart()
        assert [entry["Key"] for entry in client.list_objects_v2(Bucket=server.bucket)["Contents"]] == [".ready"]


@pytest.mark.long
def test_killed_interpreter_leaves_no_server() -> None:
    code = """
import sys, time
from zkfence_receivers.testing import LocalS3
with LocalS3() as server:
    print(server.pid, server.folder, flush=True)
    time.sleep(60)
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        pid, folder = child.stdout.readline().split()
        litter = litter_of(Path(folder))
        assert any(path.exists() for path in litter)
        child.send_signal(signal.SIGKILL)
    assert wait_until(lambda: not Path(folder).parent.exists(), timeout=60.0)
    assert wait_until(lambda: has_exited(int(pid)), timeout=60.0)
    assert not any(path.exists() for path in litter)


def test_missing_server_error_has_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ServerNotFound, match="conda-forge's seaweedfs"):
        LocalS3(executable="/no/such/weed").start()
    monkeypatch.setenv("ZKFENCE_WEED", "/no/such/weed")
    with pytest.raises(ServerNotFound, match="ZKFENCE_WEED"):
        LocalS3().start()


@BOTH
def test_use_before_start_raises(kind: Kind) -> None:
    server = kind()
    with pytest.raises(ServerFailed, match=f"with {kind.__name__}"):
        _ = server.url
    with pytest.raises(ServerFailed):
        server.kill()
