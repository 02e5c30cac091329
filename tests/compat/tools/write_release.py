"""Record a baseline: the interface of a release and samples of everything that it stores.

Add the release and its commit to `baselines.RELEASES`, then run this on the packages of that commit::

    old=$(mktemp -d)
    git archive COMMIT zkfence receivers pyproject.toml | tar -x -C "$old"
    PYTHONSAFEPATH=1 PYTHONPATH="$old:$old/receivers:." python -m tests.compat.tools.write_release VERSION

Only what differs from the earlier baselines is stored. To record a new format, first add a sample of it to a writer.
Add programs for the features that are new in the release to ``VERSION/programs``, and run them in `test_programs`.
If the release changed no format or protocol, also add it to `baselines._SAME_PROTOCOLS`.
"""

from __future__ import annotations

import sys
from pathlib import Path

from . import anonymous  # noqa: F401

# isort: split
import zkfence

from .baselines import COMPAT, RELEASES
from .etcd import write_etcd
from .unchanged import remove_unchanged
from .write_interface import write_interface
from .write_staged import write_staged
from .write_stores import write_stores
from .write_wire import write_history, write_wire
from .write_zookeeper import write_locks


def main(version: str) -> None:
    if version not in RELEASES:
        sys.exit(f"add {version} and its commit to RELEASES in tests/compat/tools/baselines.py")
    release = COMPAT / version
    release.mkdir(exist_ok=True)
    for write in (write_interface, write_stores, write_staged, write_locks, write_etcd, write_wire, write_history):
        write(release)
    remove_unchanged(release)
    print(f"{release}: written by the packages in {Path(zkfence.__file__).parents[1]}")


if __name__ == "__main__":
    main(*sys.argv[1:])
