"""A Redis Cluster in which every master has one replica."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from tests.tools.waiting import eventually
from zkfence_receivers.testing import LocalRedis, LocalRedisCluster
from zkfence_receivers.testing._server import free_ports

# With the long node timeout, a busy machine causes no automatic failover, which could lose writes.
_CONFIG = {"repl-diskless-sync-delay": 0, "cluster-node-timeout": 60_000}


def command(node: LocalRedis, *words: object) -> Any:
    with node.client(decode_responses=True) as client:
        return client.execute_command(*words)


class Shard:
    def __init__(self, master: LocalRedis, replica: LocalRedis) -> None:
        self.master, self.replica = master, replica

    def wait_until_synced(self) -> None:
        def synced() -> bool:
            info = command(self.replica, "INFO")
            busy = info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]
            return info.get("master_link_status") == "up" and not busy and info["master_port"] == self.master.port

        eventually(synced, "the replica is in sync")
        eventually(lambda: command(self.replica, "CLUSTER INFO")["cluster_state"] == "ok", "the replica has joined")

    def fail_over(self) -> None:
        def promoted() -> bool:
            if command(self.replica, "INFO")["role"] == "master":
                return True
            command(self.replica, "CLUSTER FAILOVER")  # a failover that takes 5 seconds is abandoned
            return False

        eventually(promoted, "the replica is promoted", every=1.0)
        self.master, self.replica = self.replica, self.master
        self.wait_until_synced()

    def restart_replica(self) -> None:
        self.replica.stop()
        self.replica.restart()
        self.wait_until_synced()


@contextmanager
def replicated_cluster() -> Iterator[list[Shard]]:
    with ExitStack() as stack:
        masters = stack.enter_context(LocalRedisCluster(config=_CONFIG)).nodes
        shards = []
        for master, bus in zip(masters, free_ports(len(masters)), strict=True):
            replica = stack.enter_context(LocalRedis(config={"cluster-enabled": "yes", "cluster-port": bus, **_CONFIG}))
            shards.append(Shard(master, replica))
            for node in [*masters, *(each.replica for each in shards[:-1])]:
                command(node, "CLUSTER MEET", replica.host, replica.port, bus)
        for shard in shards:
            name = command(shard.master, "CLUSTER MYID")
            eventually(lambda s=shard, name=name: name in command(s.replica, "CLUSTER", "NODES"), "the nodes have met")
            command(shard.replica, "CLUSTER REPLICATE", name)
        for shard in shards:
            shard.wait_until_synced()
        eventually(
            lambda: all(command(node, "CLUSTER", "NODES").count("slave") == len(shards) for node in masters),
            "every master knows the replicas, so that it can vote for them",
        )
        yield shards
