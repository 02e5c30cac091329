"""Helper for migrating a hash slot between cluster nodes."""

from __future__ import annotations

from zkfence_receivers.testing import LocalRedis, LocalRedisCluster


def move(cluster: LocalRedisCluster, slot: int, source: LocalRedis, target: LocalRedis, *, steps: int = 3) -> None:
    """Run the first ``steps`` steps of a slot migration.

    Step 1 marks the slot as migrating, step 2 moves its keys, and step 3 assigns it to the target node.
    """
    with source.client() as at_source, target.client() as at_target:
        ids = {node: node.client() for node in (source, target)}
        names = {node: client.execute_command("CLUSTER MYID").decode() for node, client in ids.items()}
        for client in ids.values():
            client.close()
        at_target.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", names[source])
        at_source.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", names[target])
        if steps > 1:
            keys = at_source.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 100)
            if keys:
                at_source.execute_command("MIGRATE", target.host, target.port, "", 0, 5000, "KEYS", *keys)
        if steps > 2:
            for node in (target, source, *cluster.nodes):
                with node.client() as at_node:
                    at_node.execute_command("CLUSTER", "SETSLOT", slot, "NODE", names[target])
