"""PostgreSQL as setup-postgres.md builds it."""

import re

import psycopg

from zkfence.testing import LocalPostgres

from ..procedures import code_blocks
from .common import certificates, filled_in, run_in


class Postgres(LocalPostgres):
    """The server of setup-postgres.md.

    With ``plaintext``, it also admits the worker without TLS, for a proxy. With ``empty``, it is configured, but has
    neither the database nor the workers' role.
    """

    PAGE, HEADING, EXAMPLE = "setup-postgres.md", "PostgreSQL", "postgres"

    def __init__(self, cleanup, directory, *, plaintext=False, empty=False):
        super().__init__()
        self._plaintext = plaintext
        cleanup.enter_context(self)
        self.secrets = directory / "secrets"
        self.secrets.mkdir(parents=True)
        if not empty:
            for block in self.setup_blocks():
                self.run(block)

    def setup_blocks(self):
        _install, create = code_blocks(self.PAGE, "Create the database")
        return [create]

    def run(self, block, *, status=0):
        """Run a block as the page says to run those of the runbooks: on the server as postgres, without the host."""
        block = re.sub(r"host=\w+\.example ", "", block)
        login = f"export PGHOST={self.folder} PGPORT={self.port} PGUSER=postgres"
        return run_in(self.secrets, f"{login}\n{block}", status=status)

    def admin(self, **options):
        return psycopg.connect(host=str(self.folder), port=self.port, user="postgres", dbname="shop", **options)

    def worker(self, **options):
        return psycopg.connect(self.address(), user="worker", password=self.worker_password(), **options)

    def worker_password(self):
        return (self.secrets / "postgres-worker").read_text().strip()

    def address(self):
        return f"host={self.host} port={self.port} dbname=shop"

    def admit(self, line):
        """Add a line to pg_hba.conf. It takes effect when the server reloads its configuration."""
        with (self._data / "pg_hba.conf").open("a") as file:
            file.write(f"{line}\n")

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
