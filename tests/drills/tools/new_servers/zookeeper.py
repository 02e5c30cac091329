"""ZooKeeper as setup-zookeeper.md builds it."""

import shlex
import shutil
import socket
from contextlib import closing, suppress

import zkfence
from tests.tools.waiting import TIMEOUT
from zkfence._config._acl_text import format_acl
from zkfence.testing._installation import find_installation
from zkfence_receivers.testing._process import ServerProcess, Workspace
from zkfence_receivers.testing._server import free_ports

from ..procedures import code_blocks, inline_code
from .common import certificates, filled_in, run_in

_NETTY = "/usr/share/java/netty-codec.jar:/usr/share/java/netty-resolver.jar"  # for TLS; Debian's manifest omits them


class ZooKeeper:
    """The three servers of setup-zookeeper.md. ``secrets`` is the directory in which the operator works."""

    PAGE = "setup-zookeeper.md"

    def __init__(self, cleanup):
        self._workspace = cleanup.enter_context(closing(Workspace("zookeeper")))
        self.secrets = self._workspace.path / "secrets"
        self.secrets.mkdir()
        ports = free_ports(12)
        self.plain_ports, self.tls_ports, self._peer_ports = ports[:3], ports[3:6], ports[6:]
        found = find_installation()
        self._java = [found.java, "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"]
        self._java += ["-cp", f"{found.classpath}:{_NETTY}"]
        self._servers = [self._configure(index) for index in range(3)]
        self._start()
        generate, create = code_blocks(self.PAGE, "Create the namespace")
        self.run(generate)
        assert "Created /zkfence" in self.run(create)

    def run(self, block, *, status=0):
        # Debian's libzookeeper-java lacks zkCli.sh, which only runs this class.
        client = shlex.join([*self._java, "org.apache.zookeeper.ZooKeeperMain"])
        addresses = {"/usr/share/zookeeper/bin/zkCli.sh": client, ":2181": f":{self.plain_ports[0]}"}
        return run_in(self.secrets, block, addresses, status=status)

    def cli(self, commands):
        """Paste commands into a new zkCli.sh session, and return its output. Only the output shows errors."""
        [start] = inline_code("conventions.md", "With ZooKeeper's shell", r"\S+/zkCli\.sh [^`]+")
        return self.run(f"{start} <<'COMMANDS' || true\n{commands}\nquit\nCOMMANDS")

    def password(self, user):
        return (self.secrets / f"zookeeper-{user}").read_text().strip().rpartition(":")[2]

    def acl(self):
        return (self.secrets / "zookeeper-acl").read_text().strip()

    def connect(self, user=None):
        """Return a client for a drill's assertions. It logs in as ``worker``, as ``admin`` or not at all."""
        auth = user and [("digest", f"{user}:{self.password(user)}")]
        return zkfence.connect(f"127.0.0.1:{self.plain_ports[0]}", session_timeout=30, auth=auth)

    def acls(self, namespace="/zkfence"):
        """Return the distinct ACLs of an idle namespace's nodes, in the format of `acl`."""
        with self.connect("admin") as admin:
            admin.sync(namespace)
            return {format_acl(admin.get_acls(path)[0]) for path in _subtree(admin, namespace)}

    def rebuild(self):
        """Lose the data of all three servers, and start them again without a namespace."""
        for server in self._servers:
            server.kill()
            shutil.rmtree(server.folder / "version-2")
        self._start()

    def _start(self):
        for server in self._servers:
            server.start([*self._java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", server.folder / "zoo.cfg"])
        for server, port in zip(self._servers, self.plain_ports, strict=True):
            server.wait_until_ready(lambda _, port=port: _has_quorum(port), 2 * TIMEOUT)

    def _configure(self, index):
        server = ServerProcess(self._workspace, f"zk{index + 1}")
        folder = server.folder
        for name, content in certificates().items():
            (folder / name).write_text(content)
        (folder / "myid").write_text(f"{index + 1}\n")
        addresses = {
            f"ZK{each + 1}_ADDRESS:2888:3888": "127.0.0.1:{}:{}".format(*self._peer_ports[each::3]) for each in range(3)
        }
        addresses |= {"=2181": f"={self.plain_ports[index]}", "=2281": f"={self.tls_ports[index]}"}
        addresses |= {"/etc/zookeeper": str(folder), "/var/lib/zookeeper": str(folder)}
        addresses |= {"quorumListenOnAllIPs=true": ""}
        settings, _unit = filled_in(self.PAGE, "Start the servers", addresses)
        (folder / "zoo.cfg").write_text(settings + "secureClientPortAddress=127.0.0.1\n")  # instead of the firewall
        return server


def _subtree(client, path):
    yield path
    for child in client.get_children(path):
        yield from _subtree(client, f"{path}/{child}")


def _has_quorum(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 10) as connection:
        connection.sendall(b"srvr")
        return b"Mode: " in b"".join(iter(lambda: connection.recv(4096), b""))
    return False
