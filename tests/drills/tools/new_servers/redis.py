"""Redis as setup-redis.md builds it."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import tempfile
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

import psycopg
import redis

from tests.tools.waiting import TIMEOUT
from zkfence.testing import LocalPostgres
from zkfence.testing._installation import find_installation
from zkfence_receivers.testing._process import ServerProcess, Workspace
from zkfence_receivers.testing._redis import find_redis_server
from zkfence_receivers.testing._server import free_ports

from ..procedures import Operator, code_blocks
from .common import certificates, filled_in, run_in


class Redis:
    """The server of setup-redis.md. With ``plaintext``, ``port`` is an additional port without TLS, for a proxy."""

    PAGE, HEADING, EXAMPLE = "setup-redis.md", "Redis", "redis"

    def __init__(self, cleanup, directory, *, plaintext=False, executable=None):
        self._process = ServerProcess(cleanup.enter_context(closing(Workspace("redis"))), "redis")
        self.folder = folder = self._process.folder
        self.secrets = directory / "secrets"
        self.secrets.mkdir()
        self._tls_port, plain_port = free_ports(2)
        self.port = plain_port if plaintext else self._tls_port
        for block in self.setup_blocks():
            self.run(block)
        (folder / "server.pem").write_text(certificates()["server.pem"])
        addresses = {"* -::*": "127.0.0.1", "6379": str(self._tls_port)}
        addresses |= {"/etc/redis": str(folder), "/var/lib/redis": str(folder)}
        [settings] = filled_in(self.PAGE, "Start the server", addresses)
        (folder / "redis.conf").write_text(settings + (f"port {plain_port}\n" if plaintext else ""))
        self._command = [find_redis_server(executable), folder / "redis.conf"]
        self.restart()

    def setup_blocks(self):
        return code_blocks(self.PAGE, "Create the users")

    def run(self, block, *, status=0):
        return run_in(self.secrets, block, {"/etc/redis": str(self.folder)}, status=status)

    def client(self, **login):
        authority = certificates()["ca.pem"]
        return redis.Redis.from_url(f"rediss://localhost:{self._tls_port}", ssl_ca_data=authority, **login)

    def admin(self):
        return self.client(username="admin", password=(self.secrets / "redis-admin").read_text().strip())

    def balance(self, account):
        with self.admin() as client:
            return int(client.get(f"zkfence:{{account-{account}}}:key:balance"))

    def kill(self):
        self._process.kill()

    def restart(self):
        self._process.stop()
        self._process.start(self._command)
        self._process.wait_until_ready(lambda _: "Ready to accept connections" in self._process.log_tail(), TIMEOUT)
