"""A secured deployment on the loopback interface.

Three ZooKeeper servers require mutual TLS and SASL, and workers have access only to their namespace in a chroot. A
Redis master, a replica and a Sentinel require TLS and an ACL user. No server has a plaintext client port.
"""

import socket
from contextlib import suppress

import redis
import trustme
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption

import zkfence
from tests.tools.certificates import key_of
from tests.tools.waiting import eventually
from zkfence._client._tls import tls_context
from zkfence._config._acl_text import parse_acl
from zkfence_receivers.testing._server import free_ports

SECRET = "hunter2"  # included in every password, to detect leaks
ACL = "sasl:worker:cdrw,sasl:admin:cdrwa"
_NETTY = "/usr/share/java/netty-codec.jar:/usr/share/java/netty-resolver.jar"  # missing from Debian's manifest
_REDIS = f"""
    appendonly yes
    appendfsync always
    aof-load-truncated no
    repl-diskless-sync-delay 0
    masterauth {SECRET}-admin
    user worker on >{SECRET}@redis ~reports:* +@all -@dangerous +info +config|get +acl|dryrun
"""


class Deployment:
    """Starts the secured ZooKeeper and Redis servers.

    ``launch(kind, name, command)`` must start a server with access to ``directory`` and return an object with
    ``kill()``.
    """

    def __init__(self, directory, launch, *, java, classpath, redis_server):
        self.directory, self._launch, self._servers = directory, launch, {}
        ports = free_ports(12)
        self._zookeepers, self._redises, self._sentinel = ports[:3], ports[3:5], ports[5]
        self._write_certificates()
        self._start_zookeeper(java, classpath, ports[6:])
        self._redis_server = redis_server
        self._start_redis()
        hosts = ",".join(f"localhost:{port}" for port in self._zookeepers)
        self._create_namespace(hosts)
        self.environment = {
            "ZKFENCE_ZK": f"{hosts}/teams",
            "ZKFENCE_NAMESPACE": "/reports",
            "ZKFENCE_SESSION_TIMEOUT": "1m30s",
            "ZKFENCE_CONNECT_TIMEOUT": "1m",
            "ZKFENCE_ACL": ACL,
            "ZKFENCE_ZK_TLS": "true",
            "ZKFENCE_ZK_CA": f"{directory}/ca.pem",
            "ZKFENCE_ZK_CERTFILE": f"{directory}/worker.pem",
            "ZKFENCE_ZK_KEYFILE": f"{directory}/worker.key",
            "ZKFENCE_ZK_KEYFILE_PASSWORD_FILE": self._write("key.secret", f"{SECRET}-key"),
            "ZKFENCE_ZK_SASL_FILE": self._write("sasl.secret", f"DIGEST-MD5:worker:{SECRET}:zk"),
            "ZKFENCE_REDIS_PASSWORD_FILE": self._write("redis.secret", f"{SECRET}@redis"),
            "ZKFENCE_REDIS_SENTINEL_PASSWORD_FILE": self._write("sentinel.secret", f"{SECRET}-sentinel"),
            "ZKFENCE_GATEWAY_KEY_FILE": self._write("gateway.secret", SECRET * 5),
            "STORE": f"rediss://worker@127.0.0.1:{self._sentinel}?sentinel=main&sentinel_username=worker"
            f"&prefix=reports&replicas=1&replicas_timeout=30s&ssl_ca_certs={directory}/ca.pem",
        }

    def fail_over(self):
        """Kill the ZooKeeper leader and the Redis master, wait for failover, and restart Redis as a replica."""
        leader = next(port for port in self._zookeepers if b"Mode: leader" in self._status(port))
        self._zookeepers.remove(leader)
        master, replica = self._redises
        for port in (leader, master):
            self._servers[port].kill()
        # Shorten the timeout only now, so that a loaded machine cannot trigger a spurious failover.
        self._redis(self._sentinel, "SENTINEL SET", "main", "down-after-milliseconds", 1000)
        eventually(lambda: self._master() == replica, "Sentinel promotes the replica", within=120, every=0.2)
        self._redis(self._sentinel, "SENTINEL SET", "main", "down-after-milliseconds", 60000)
        self._start_replica(master, replica)
        self._wait_for_quorum()

    def write_unfenced(self, resource):
        self._redis(self._master(), "SET", f"reports:{{{resource}}}:data", "existing data")

    def _write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text("".join(f"{line.strip()}\n" for line in text.strip().splitlines()))
        return str(path)

    def _write_certificates(self):
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.directory / "ca.pem")
        for name, host in (("zookeeper", "localhost"), ("redis", "127.0.0.1"), ("admin", "admin@zkfence.example")):
            issued = authority.issue_cert(host)
            (self.directory / f"{name}.pem").write_bytes(key_of(issued) + issued.cert_chain_pems[0].bytes())
        worker = authority.issue_cert("worker@zkfence.example")
        worker.cert_chain_pems[0].write_to_path(self.directory / "worker.pem")
        (self.directory / "worker.key").write_bytes(key_of(worker, BestAvailableEncryption(f"{SECRET}-key".encode())))
        self._admin_tls = {"ca": self.directory / "ca.pem", "certfile": self.directory / "admin.pem"}

    def _start_zookeeper(self, java, classpath, ports):
        users = " ".join(f'user_{user}="{SECRET}:zk"' for user in ("admin", "worker", "guest"))
        jaas = self._write(
            "jaas", f"Server {{ org.apache.zookeeper.server.auth.DigestLoginModule required {users}; }};"
        )
        peers = "\n".join(f"server.{each + 1}=127.0.0.1:{ports[each]}:{ports[each + 3]}" for each in range(3))
        for number, port in enumerate(self._zookeepers, 1):
            self._write(f"{port}/myid", str(number))
            settings = f"""
                {peers}
                dataDir={self.directory}/{port}
                tickTime=500
                initLimit=60
                syncLimit=40
                maxSessionTimeout=90000
                forceSync=no
                admin.enableServer=false
                4lw.commands.whitelist=srvr,conf,cons
                serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory
                secureClientPort={port}
                secureClientPortAddress=127.0.0.1
                ssl.keyStore.location={self.directory}/zookeeper.pem
                ssl.trustStore.location={self.directory}/ca.pem
                ssl.clientAuth=need
                ssl.hostnameVerification=false
                authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider
                sessionRequireClientSASLAuth=true
                fips-mode=false
            """
            command = [
                java, "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData",
                f"-Djava.security.auth.login.config={jaas}", "-cp", f"{classpath}:{_NETTY}",
                "org.apache.zookeeper.server.quorum.QuorumPeerMain", self._write(f"{port}/zoo.cfg", settings),
            ]  # fmt: skip
            self._servers[port] = self._launch("zookeeper", f"zk{number}", command)

    def _status(self, port):
        with (
            suppress(OSError),
            socket.create_connection(("127.0.0.1", port), 10) as plain,
            tls_context(**self._admin_tls).wrap_socket(plain, server_hostname="localhost") as connection,
        ):
            connection.sendall(b"srvr")
            return b"".join(iter(lambda: connection.recv(4096), b""))
        return b""

    def _wait_for_quorum(self):
        def has_quorum():
            statuses = [self._status(port) for port in self._zookeepers]
            return all(b"Mode: " in each for each in statuses) and any(b"Mode: leader" in each for each in statuses)

        eventually(has_quorum, "ZooKeeper elects a leader", within=120, every=0.2)

    def _create_namespace(self, hosts):
        self._wait_for_quorum()
        sasl = {"mechanism": "DIGEST-MD5", "username": "admin", "password": f"{SECRET}:zk"}
        with zkfence.connect(
            hosts, session_timeout=60, connect_timeout=60, tls=True, sasl=sasl, **self._admin_tls
        ) as zk:
            zk.create("/teams", acl=parse_acl("sasl:admin:cdrwa"))
            zk.create("/teams/reports", acl=parse_acl(ACL))
            zk.set_acls("/", parse_acl("sasl:admin:cdrwa"))

    def _launch_redis(self, port, settings, *flags):
        name = f"redis{len(list(self.directory.glob('*/redis.conf')))}"
        common = f"""
            dir "{self.directory}/{name}"
            bind 127.0.0.1
            port 0
            tls-port {port}
            tls-cert-file "{self.directory}/redis.pem"
            tls-key-file "{self.directory}/redis.pem"
            tls-ca-cert-file "{self.directory}/ca.pem"
            tls-auth-clients no
            tls-replication yes
            requirepass {SECRET}-admin
        """
        command = [self._redis_server, self._write(f"{name}/redis.conf", common + settings), *flags]
        self._servers[port] = self._launch("redis", name, command)

    def _start_replica(self, port, master):
        self._launch_redis(port, f"{_REDIS}replicaof 127.0.0.1 {master}")
        eventually(lambda: self._replicas(master), "the replica is online", every=0.2)

    def _start_redis(self):
        master, replica = self._redises
        self._launch_redis(master, _REDIS)
        self._start_replica(replica, master)
        settings = f"""
            sentinel monitor main 127.0.0.1 {master} 1
            sentinel auth-pass main {SECRET}-admin
            sentinel failover-timeout main 10000
            user worker on >{SECRET}-sentinel +@connection +sentinel|masters
        """
        self._launch_redis(self._sentinel, settings, "--sentinel")
        eventually(lambda: self._redis(self._sentinel, "PING"), "Sentinel responds", every=0.1)

    def _redis(self, port, *command):
        """Run a Redis command and return its result, or ``None`` if the server is down."""
        url = f"rediss://:{SECRET}-admin@127.0.0.1:{port}"
        with suppress(redis.ConnectionError), redis.from_url(url, ssl_ca_certs=f"{self.directory}/ca.pem") as client:
            return client.execute_command(*command)

    def _master(self):
        return int(self._redis(self._sentinel, "SENTINEL MASTER", "main")["port"])

    def _replicas(self, port):
        fields = (self._redis(port, "INFO", "replication") or {}).values()
        return sum(isinstance(each, dict) and each.get("state") == "online" for each in fields)
