"""Redis as setup-redis.md builds it."""

import os
import re
import shlex
from contextlib import closing

import redis

from tests.tools.waiting import TIMEOUT
from zkfence_receivers.testing._process import ServerProcess, Workspace, unprivileged_user
from zkfence_receivers.testing._redis import find_redis_server
from zkfence_receivers.testing._server import free_ports

from ..procedures import code_blocks, inline_code, redis_login
from .common import certificates, filled_in, run_in


class Redis:
    """The server of setup-redis.md. With ``plaintext``, ``port`` is an additional port without TLS, for a proxy.

    ``secrets`` is the certificates' directory, in which the operator works. If the tests run as root, the server runs
    as another user, who cannot read that directory.
    """

    PAGE, HEADING, EXAMPLE = "setup-redis.md", "Redis", "redis"
    host = "127.0.0.1"

    def __init__(self, cleanup, directory, *, plaintext=False, executable=None):
        workspace = cleanup.enter_context(closing(Workspace("redis")))
        self._user = unprivileged_user(None)
        self._executable = find_redis_server(executable)
        self._process = ServerProcess(workspace, "redis", user=self._user)
        self.folder = folder = self._process.folder
        self.backup, self.secrets = workspace.path / "backup", directory / "secrets"
        self.backup.mkdir()
        self.backup.chmod(0o755)
        self.secrets.mkdir(0o700, parents=True)
        for name, content in certificates().items():
            (self.secrets / name).write_text(content)
        owner = self._user.uid if self._user else os.geteuid()
        self._words = {"/etc/redis": str(folder), "/var/lib/redis": str(folder), " redis ": f" {owner} "}
        self._tls_port, plain_port = free_ports(2)
        self.port = plain_port if plaintext else self._tls_port

        install = re.findall(r"(?m)^install .*", *code_blocks(self.PAGE, "Install the server"))
        for block in (*install, *self.setup_blocks(), *inline_code(self.PAGE, "Create the users", "chown [^`]+")):
            self.run(block)
        addresses = self._words | {"* -::*": self.host, "6379": str(self._tls_port)}
        [settings] = filled_in(self.PAGE, "Start the server", addresses)
        (folder / "redis.conf").write_text(settings + (f"port {plain_port}\n" if plaintext else ""))
        os.chown(folder / "redis.conf", owner, -1)
        self.restart()

    def setup_blocks(self):
        return code_blocks(self.PAGE, "Create the users")

    def run(self, block, *, status=0):
        return run_in(self.secrets, block, self._words, status=status)

    def shell(self, page, **others):
        """Return a function that runs a block on this server's machine, with only the login that ``page`` links to.

        Every example host is this server, unless an argument such as ``old=server`` names another.
        """
        text = redis_login(page)

        def given(pattern):
            found = re.search(f"`({pattern})`", text)
            return found[1].replace("ADMIN", "admin").replace("CA_FILE", "ca.pem") if found else ""

        flags, url = f"{given('--user [A-Z]+')} {given('--tls [^`]+')}", given("rediss://…[^`]*") or "redis://…"
        words = self._words | {"ADMIN": "admin", "/backup": str(self.backup), "LOG": str(self._process.log)}
        words |= {"AOFDIR": str(self.folder / "appendonlydir")}
        words |= {f"redis-{tool}": self._executable.removesuffix("server") + tool for tool in ("cli", "check-")}
        for name, server in (dict.fromkeys(["redis", "old", "new"], self) | others).items():
            host, port = server.host, server._tls_port
            words[f"-h {name}.example"] = f"-h {host} -p {port} {flags}"
            words[f"{name}.example 6379"] = f"{host} {port}"
            words[f"redis://{name}.example"] = url.replace("…", f"{given('ADMIN@')}{host}:{port}")
            words[f"redis://ADMIN@{name}.example"] = url.replace("…", f"admin@{host}:{port}")
        variables = filter(given, ["REDISCLI_AUTH", "ZKFENCE_REDIS_PASSWORD"])
        start = "umask 022\n" + "".join(f"export {each}=$(cat redis-admin)\n" for each in variables)  # Debian's umask
        return lambda block, status=0: run_in(self.secrets, start + block, words, status=status)

    def as_own_user(self, block):
        """Wrap a block in the command with which backup-redis.md becomes the user that runs Redis."""
        [become] = inline_code("backup-redis.md", "Restoring Redis", "runuser [^`]+")
        return f"{become.replace('redis', self._user.name)} -c {shlex.quote(block)}" if self._user else block

    def password(self, user="admin"):
        return (self.secrets / f"redis-{user}").read_text().strip()

    def worker_url(self, port=None):
        address = f"{self.host}:{port or self._tls_port}"
        return f"rediss://worker:{self.password('worker')}@{address}/0?ssl_ca_certs={self.secrets}/ca.pem"

    def client(self, **login):
        authority = certificates()["ca.pem"]
        return redis.Redis.from_url(f"rediss://localhost:{self._tls_port}", ssl_ca_data=authority, **login)

    def admin(self):
        return self.client(username="admin", password=self.password())

    def balance(self, account):
        with self.admin() as client:
            return int(client.get(f"zkfence:{{account-{account}}}:key:balance"))

    def kill(self):
        self._process.kill()

    def stop(self):
        self._process.stop()

    def restart(self):
        def starts():  # a replica logs so much that the line can leave the log's tail before it is seen
            return self._process.log.read_bytes().count(b"Ready to accept connections")

        self.stop()
        self._process.log.touch()
        before = starts()
        self._process.start([self._executable, self.folder / "redis.conf"])
        self._process.wait_until_ready(lambda _: starts() > before, TIMEOUT)
