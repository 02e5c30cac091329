"""Restoring ZooKeeper from an older backup while keeping tokens increasing."""

import shutil
from pathlib import Path
from typing import Final

from tests.tools.counters import complete_snapshot
from zkfence._admin._repair import plan, repair
from zkfence.testing import LocalEnsemble, LocalNode
from zkfence_receivers import Token

NAMESPACE: Final = "/zkfence"
LOST: Final = "before-restore-*"
"""Glob for the directories that hold the server data from before each restore, used to verify earlier grants."""


def data_of(node: LocalNode) -> Path:
    return node.folder / "data" / "version-2"


def last_epoch(ensemble: LocalEnsemble) -> int:
    """Return the highest epoch in use. An operator would estimate it from the highest token in the stores."""
    with ensemble.client() as zk:
        return plan(zk, Token(1), namespace=NAMESPACE).former_epoch or 0


def raise_copy(copy: Path, above: Token) -> None:
    """Replace the backup in ``copy`` with a single snapshot in which all locks are raised above the given token.

    The repair runs on a private server. Otherwise a worker could receive a token that was already issued, which the
    checker would report as a violation.
    """
    with LocalEnsemble() as private:
        (node,) = private.nodes
        node.kill()
        _replace(data_of(node), copy)
        node.restart()
        node.wait_until_serving()
        with private.client() as zk:
            left = repair(zk, above, namespace=NAMESPACE).remaining
            assert not left, left
        snapshot = complete_snapshot(node)
        shutil.rmtree(copy)
        copy.mkdir()
        shutil.copy(snapshot, copy)


def restore(ensemble: LocalEnsemble, copy: Path, archive: Path) -> None:
    """Install the backup on all servers, which must be stopped. Save their previous data under ``archive``."""
    lost = archive / LOST.replace("*", str(len(list(archive.glob(LOST))) + 1))
    for node in ensemble.nodes:
        shutil.copytree(node.folder / "data", lost / node.name)
        _replace(data_of(node), copy)


def _replace(folder: Path, copy: Path) -> None:
    shutil.rmtree(folder)
    shutil.copytree(copy, folder)
