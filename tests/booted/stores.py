"""Following setup-postgres.md and setup-redis.md. Balances are read as the administrator, without zkfence."""

from pathlib import Path

from .certificates import replace_certificate
from .machines import CLONE
from .sections import Section


class Postgres:
    NAME = "PostgreSQL"
    _CONFIGURE = Section("setup-postgres.md", "Configure the server")
    _CREATE = Section("setup-postgres.md", "Create the database")
    _BACKUPS = Section("setup-postgres.md", "Keep the data safe")

    def __init__(self, machine):
        self.machine = machine

    def set_up(self):
        machine, page = self.machine, self._CONFIGURE
        settings, access = page.blocks("text")
        machine.run(page.block("sh"))
        machine.append(page.span("postgresql.conf"), settings)
        machine.append(Path(page.span("postgresql.conf")).with_name(page.span("pg_hba")), access)
        machine.open_ports(page.ports())
        machine.run(page.span("systemctl"))
        assert page.span("online") in machine.run(page.span("pg_lsclusters")), "PostgreSQL is down"
        install, create = self._CREATE.blocks("sh")
        machine.run(install, CLONE)
        self._as_admin(create)
        assert "COPY zkfence.marks" in self._as_admin(self._BACKUPS.span("pg_dump ")), "the backup has no marks"
        assert "statement_timeout" in self._as_admin(self._BACKUPS.span("pg_dumpall")), "the backup has no roles"
        self._as_admin("zkfence receiver check dbname=shop")  # a runbook's command, in the form that the page advises

    def admit(self, machine, secrets):
        self.machine.copy(self._CREATE.span("postgres-worker"), machine, secrets)

    def renew_certificate(self):
        replace_certificate(self.machine, self._CONFIGURE, self._CONFIGURE, "-starttls postgres")

    def balance(self, account):
        query = f"SELECT balance FROM accounts WHERE name = '{account}'"
        return self._as_admin(f'{self._BACKUPS.span("psql")} -Atc "{query}"')

    def _as_admin(self, script):
        return self.machine.run(self._CREATE.span("su "), stdin=script)


class Redis:
    NAME = "Redis"
    _INSTALL = Section("setup-redis.md", "Install the server")
    _USERS = Section("setup-redis.md", "Create the users")
    _START = Section("setup-redis.md", "Start the server")

    def __init__(self, machine):
        self.machine = machine

    def set_up(self):
        machine, page = self.machine, self._START
        machine.run(self._INSTALL.block("sh"))
        machine.run(self._USERS.block("sh"))
        machine.run(self._USERS.span("chown"))
        machine.append(page.span("redis.conf"), page.block("text"))
        machine.open_ports(page.ports())
        machine.run(page.span("systemctl"))
        assert machine.run(page.block("sh")) == page.span("PONG"), "the administrator cannot log in to Redis"
        assert "Ready to accept connections" in machine.run(f"cat {page.span('.log')}"), "Redis logs nothing"

    def admit(self, machine, secrets):
        self.machine.copy(self._USERS.span("redis-worker"), machine, secrets)

    def renew_certificate(self):
        replace_certificate(self.machine, self._INSTALL, self._START)

    def balance(self, account):
        read = f"GET zkfence:{{account-{account}}}:key:balance"
        return self.machine.run(self._START.block("sh").replace("PING", read))


class Files:
    NAME = "Files"
    _CONFIGURE = Section("worker.md", "Configure the worker")

    def __init__(self, machine):
        self.machine = machine

    def admit(self, machine, secrets):
        machine.run(self._CONFIGURE.span("install -d"))

    def balance(self, account):
        return self.machine.run(f"cat account-{account}/balance", self._CONFIGURE.span("install -d").split()[-1])
