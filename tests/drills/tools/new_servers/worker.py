"""The worker's machine and file store, as worker.md builds them."""

import os
import shlex
import shutil
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import zkfence
from zkfence_receivers import open_receiver

from ..procedures import code_blocks
from .common import certificates, filled_in, run_in


class Files:
    """The directory of worker.md."""

    HEADING, EXAMPLE = "Files", "files"
    port = secrets = None

    def __init__(self, cleanup, directory, *, plaintext=False):
        self.folder = directory / "accounts"
        self.folder.mkdir()

    def balance(self, account):
        return int((self.folder / f"account-{account}" / "balance").read_text())


class WorkerMachine:
    """The files that worker.md asks for. ``port`` replaces the store's port."""

    PAGE = "worker.md"

    def __init__(self, directory: Path, zookeeper, store, port=None):
        self.directory = directory / "worker"
        self.directory.mkdir()
        for heading, name in ((store.HEADING, "job.py"), ("Write the worker", "worker.py")):
            [code] = code_blocks(self.PAGE, heading, "python")
            (self.directory / name).write_text(code + "\n")
        (self.directory / "ca.pem").write_text(certificates()["ca.pem"])
        passwords = store.secrets.glob("*-worker") if store.secrets else []
        for path in (zookeeper.secrets / "zookeeper-worker", zookeeper.secrets / "zookeeper-acl", *passwords):
            shutil.copy(path, self.directory)
        addresses = {f"ZK{each}_HOST:2281": f"localhost:{tls}" for each, tls in enumerate(zookeeper.tls_ports, 1)}
        addresses |= dict.fromkeys(["DB_HOST:5432", "REDIS_HOST:6379"], f"localhost:{port or store.port}")
        addresses |= {"/etc/zkfence": str(self.directory), "/srv/accounts": str(store.folder)}
        common, *additions = filled_in(self.PAGE, "Configure the worker", addresses)
        addition = dict(zip(["PostgreSQL", "Redis", "Files"], additions, strict=True))[store.HEADING]
        (self.directory / "worker.env").write_text(common + addition)

    def edit(self, name, old, new):
        path = self.directory / name
        assert old in path.read_text(), f"{name} does not contain {old!r}"
        path.write_text(path.read_text().replace(old, new))

    def environment(self):
        return os.environ | dict(line.split("=", 1) for line in (self.directory / "worker.env").read_text().split())

    def run(self, block, addresses=None, *, status=0):
        """Run a block in a shell that has the worker's settings."""
        return run_in(self.directory, f"set -a; . ./worker.env; set +a\n{block}", addresses, status=status)

    def work(self, *jobs, status=0):
        """Run the worker on jobs such as ``"job-1 trial 5"``, and return its output."""
        return self.run(f"printf '%s\\n' {shlex.join(jobs)} | python worker.py", status=status)

    @contextmanager
    def connect(self):
        """Yield a ZooKeeper client and a receiver. Until the block ends, this process has the worker's settings."""
        with (
            patch.dict(os.environ, self.environment()),
            zkfence.connect(session_timeout=30) as zk,
            open_receiver(os.environ["STORE_URL"]) as store,
        ):
            yield zk, store

    def check(self):
        """Run the page's check, and return the output of the health check and of the worker."""
        [block] = code_blocks(self.PAGE, "Check the worker")
        patient = {"zkfence check": "zkfence check --timeout 45s"}  # for a busy machine
        paths = dict.fromkeys(["/etc/zkfence", "/opt/worker"], str(self.directory))
        return run_in(self.directory, block, paths | patient)
