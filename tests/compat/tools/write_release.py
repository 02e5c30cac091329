"""Writes what a release stores, small and of every kind, for the releases after it: each of them has to open it.

Run it on the commit that becomes a release, and keep what it writes::

    python -m tests.compat.tools.write_release 0.2.0

Then name its commit in `test_signatures`, and put programs beside it, in a folder ``programs``, as its pages show them.

To record an earlier commit, set PYTHONSAFEPATH=1 and put its checkout and its ``receivers`` in PYTHONPATH.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from . import anonymous  # noqa: F401

# isort: split
import zkfence

from .etcd import write_etcd
from .write_interface import write_interface
from .write_stores import write_stores
from .write_wire import write_history, write_wire
from .write_zookeeper import write_locks


def main(version: str) -> None:
    top = Path(zkfence.__file__).parents[1]
    commit = subprocess.check_output(["git", "-C", top, "describe", "--always", "--dirty"], text=True).strip()
    release = Path(__file__).parents[1] / version
    release.mkdir(exist_ok=True)
    write_interface(release)
    write_stores(release)
    write_locks(release)
    write_etcd(release)
    write_wire(release)
    write_history(release)
    print(f"{release}: written by {commit}")


if __name__ == "__main__":
    main(*sys.argv[1:])
