"""A log of lock holders' activity, stored in ZooKeeper in commit order."""

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from zkfence import Grant


class Journal:
    """Log that detects overlapping holders without relying on clocks or thread scheduling.

    Each entry is created in a transaction that also checks that the grant's node exists. The entries therefore show the
    order in which grants were valid, even if a holder was paused.
    """

    def __init__(self, zk: KazooClient, path: str) -> None:
        self._zk = zk
        self._path = path
        zk.ensure_path(path)

    def enter(self, client: KazooClient, grant: Grant, *, shared: bool = False) -> bool:
        """Append an entry, or return False if the grant's node was deleted. Set ``shared`` for a read grant."""
        transaction = client.transaction()
        transaction.check(grant.path, -1)
        transaction.create(f"{self._path}/entry-", f"{grant.token} {int(shared)}".encode(), sequence=True)
        checked, _ = transaction.commit()
        if isinstance(checked, NoNodeError):
            return False
        assert not isinstance(checked, Exception), checked
        return True

    def check(self) -> list[int]:
        """Assert that no grant was valid after a newer conflicting one, and return the sorted distinct tokens."""
        latest = latest_alone = -1
        tokens: set[int] = set()
        for name in sorted(self._zk.get_children(self._path)):
            token, shared = map(int, self._zk.get(f"{self._path}/{name}")[0].split())
            assert token >= (latest_alone if shared else latest), "an older grant was live after a newer one"
            latest = max(latest, token)
            latest_alone = latest_alone if shared else token
            tokens.add(token)
        return sorted(tokens)
