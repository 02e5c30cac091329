"""PostgreSQL as setup-postgres.md builds it."""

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


class Postgres(LocalPostgres):
    """The server of setup-postgres.md. With ``plaintext``, it also admits the worker without TLS, for a proxy."""

    PAGE, HEADING, EXAMPLE = "setup-postgres.md", "PostgreSQL", "postgres"

    def __init__(self, cleanup, directory, *, plaintext=False):
        super().__init__()
        self._plaintext = plaintext
        cleanup.enter_context(self)
        self.secrets = directory / "secrets"
        self.secrets.mkdir()
        for block in self.setup_blocks():
            self.run(block)

    def setup_blocks(self):
        _install, create = code_blocks(self.PAGE, "Create the database")
        return [create]

    def run(self, block, *, status=0):
        login = f"export PGHOST={self.folder} PGPORT={self.port} PGUSER=postgres"
        return run_in(self.secrets, f"{login}\n{block}", status=status)

    def admin(self):
        return psycopg.connect(host=str(self.folder), port=self.port, user="postgres", dbname="shop")

    def balance(self, account):
        with self.admin() as connection:
            return connection.execute("SELECT balance FROM accounts WHERE name = %s", [account]).fetchone()[0]

    def _prepare(self, binary):
        command = super()._prepare(binary)
        self._write_secret("server.pem", certificates()["server.pem"])
        addresses = {"*": self.host, "WORKER_NETWORK/BITS": "127.0.0.0/8", "/etc/postgresql": str(self.folder)}
        settings, access = filled_in(self.PAGE, "Configure the server", addresses)
        with (self._data / "postgresql.conf").open("a") as file:
            file.write(f"unix_socket_directories = '{self.folder}'\nunix_socket_permissions = 0700\n{settings}")
        access = access.replace("hostssl", "host") if self._plaintext else access
        (self._data / "pg_hba.conf").write_text(f"local all postgres trust\n{access}")
        return command
