"""Record samples of everything that a release stores, and keep those that differ from the earlier releases'.

Add the release and its commit to `baselines.RELEASES`, then run this on the packages of that commit::

    old=$(mktemp -d)
    git archive COMMIT zkfence receivers pyproject.toml | tar -x -C "$old"
    PYTHONSAFEPATH=1 PYTHONPATH="$old:$old/receivers:." python -m tests.compat.tools.write_release VERSION

To record a new format, first add a sample of it to a writer. A release that stores nothing new leaves no files.
"""

import sys
from pathlib import Path

from . import anonymous  # noqa: F401

# isort: split
import zkfence

from .baselines import COMPAT, RELEASES
from .etcd import write_etcd
from .unchanged import remove_unchanged
from .write_staged import write_staged
from .write_stores import write_stores
from .write_wire import write_history, write_wire
from .write_zookeeper import write_locks


def main(version: str) -> None:
    if version not in RELEASES:
        sys.exit(f"add {version} and its commit to RELEASES in tests/compat/tools/baselines.py")
    release = COMPAT / version
    release.mkdir(exist_ok=True)
    for write in (write_stores, write_staged, write_locks, write_etcd, write_wire, write_history):
        write(release)
    remove_unchanged(release)
    kept = sorted(path.name for path in release.iterdir())
    print(f"the packages in {Path(zkfence.__file__).parents[1]} wrote these new samples: {kept}")


if __name__ == "__main__":
    main(*sys.argv[1:])
