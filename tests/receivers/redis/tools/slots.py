"""Helper for migrating a hash slot between cluster nodes."""

from tests.tools.waiting import eventually
from zkfence_receivers.testing import LocalRedis, LocalRedisCluster


def move(cluster: LocalRedisCluster, slot: int, source: LocalRedis, target: LocalRedis, *, steps: int = 3) -> None:
    """Run the first ``steps`` steps of a slot migration.

    Step 1 marks the slot as migrating, step 2 moves its keys, and step 3 assigns it to the target node.
    """
    # Otherwise, late news of the previous migration can outrank this one, and Redis then deletes the slot's keys.
    eventually(lambda: len(set(map(_epochs, cluster.nodes))) == 1, "the nodes agree on their configuration epochs")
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


def _epochs(node: LocalRedis) -> frozenset[tuple[bytes, bytes]]:
    """Return the id and configuration epoch of every node, as this node knows them."""
    with node.client() as client:
        rows = map(bytes.split, client.execute_command("CLUSTER", "NODES").splitlines())
        return frozenset((row[0], row[6]) for row in rows)
