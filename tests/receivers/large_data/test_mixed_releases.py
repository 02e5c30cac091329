"""Sharing a store with release 0.2.0, which predates the hard links that provide a dataset's unencoded path."""

import subprocess
import sys

import pytest

from zkfence_receivers import Stamp

from ...compat.tools.baselines import environment_for, sources_of
from .tools.backends import Files, commit, contents

pytestmark = pytest.mark.slow

OLD = """
import os, pathlib, sys, zkfence_receivers as old
assert old.__file__.startswith(os.getcwd())
store = old.FileReceiver(sys.argv[1], retention=0)
store.sweep("eu/sales")
assert store.snapshot("eu/sales").open(file="a").read() == "first"
with store.claim_dataset("eu/sales", old.Stamp(6)).stage() as stage:
    pathlib.Path(stage.path, "a").write_text("second")
"""


@pytest.mark.parametrize("keep_path", [False, True])
def test_old_and_current_workers_read_and_sweep_each_others_datasets(tmp_path_factory, keep_path):
    sources, backend = sources_of("0.2.0", tmp_path_factory.mktemp("old")), Files(tmp_path_factory.mktemp("store"))
    with backend.open(retention=0) as store:
        commit(backend, store.claim_dataset("eu/sales", Stamp(5)), {"a": b"first"}, keep_path=keep_path)
        with store.claim_dataset("eu/sales", Stamp(6)).stage(keep_path=keep_path) as stage:
            backend.put(f"{stage.path}/a", b"third")
            command = [sys.executable, "-W", "error", "-c", OLD, backend.root]
            subprocess.run(command, cwd=sources, env=environment_for(sources), check=True)
            assert contents(store.snapshot("eu/sales")) == {"a": b"second"}
        assert (contents(store.snapshot("eu/sales")), backend.versions()) == ({"a": b"third"}, 1)
