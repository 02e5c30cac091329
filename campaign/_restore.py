"""A restore: every ZooKeeper server gets an older copy of its data, and tokens go on above what was lost."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from tests.tools.counters import whole_snapshot
from zkfence._admin._repair import plan, repair
from zkfence.testing import LocalEnsemble, LocalNode
from zkfence_receivers import Token

NAMESPACE: Final = "/zkfence"
LOST: Final = "before-restore-*"
"""Folders with what the servers had until then, for the check of what was granted on it."""


def data_of(node: LocalNode) -> Path:
    return node.folder / "data" / "version-2"


def last_epoch(ensemble: LocalEnsemble) -> int:
    """That any lock has been given: what an administrator reckons from the largest token of all stores."""
    with ensemble.client() as zk:
        return plan(zk, Token(1), namespace=NAMESPACE).former_epoch or 0


def raise_copy(copy: Path, above: Token) -> None:
    """Leave one snapshot in the folder: the copy that was there, with all locks raised above the token.

    A server of its own does it, so that no worker gets a token that was issued before: the checker would rightly call
    that a broken promise.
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
        snapshot = whole_snapshot(node)
        shutil.rmtree(copy)
        copy.mkdir()
        shutil.copy(snapshot, copy)


def restore(ensemble: LocalEnsemble, copy: Path, kept: Path) -> None:
    """Give the copy to all servers, which are down. What they had goes into a folder in ``kept``."""
    lost = kept / LOST.replace("*", str(len(list(kept.glob(LOST))) + 1))
    for node in ensemble.nodes:
        shutil.copytree(node.folder / "data", lost / node.name)
        _replace(data_of(node), copy)


def _replace(folder: Path, copy: Path) -> None:
    shutil.rmtree(folder)
    shutil.copytree(copy, folder)
