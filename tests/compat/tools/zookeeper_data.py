"""Copy the data of one ZooKeeper server to another through its newest snapshot."""

from pathlib import Path

from zkfence.testing import LocalEnsemble


def snapshot_of(ensemble: LocalEnsemble) -> bytes:
    """Stop the server and return a complete snapshot. It is restarted first, because startup takes a snapshot."""
    ensemble.restart()
    (node,) = ensemble.nodes
    node.kill()
    return max((node.folder / "data" / "version-2").glob("snapshot.*"), key=_number).read_bytes()


def ensemble_with(snapshot: bytes, folder: Path) -> LocalEnsemble:
    """Return an unstarted ensemble that will load the snapshot."""
    (folder / "version-2").mkdir()
    (folder / "version-2" / "snapshot.0").write_bytes(snapshot)
    return LocalEnsemble(config={"dataDir": str(folder)})


def _number(snapshot: Path) -> int:
    return int(snapshot.suffix.removeprefix("."), 16)
