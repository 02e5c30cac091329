"""A typed project can copy the examples, which open their stores from URLs."""

import subprocess
import sys

from ..tools.pages import ROOT

# The examples of the worker's page have no annotations. The skipped packages are untyped, or slow to analyse.
SETTINGS = """
[mypy]
check_untyped_defs = True
explicit_package_bases = True
ignore_missing_imports = True
mypy_path = receivers,examples/orders

[mypy-celery.*,dask.*,distributed.*,django.*,numpy.*,pandas.*,pyarrow.*]
follow_imports = skip
follow_imports_for_stubs = True

[mypy-zkfence.*,zkfence_receivers.*]
follow_imports = silent
"""
STORES = """
from typing import assert_type

from zkfence_receivers import FileReceiver, Receiver, aio, open_receiver

assert_type(open_receiver("url"), Receiver)
assert_type(open_receiver("url", FileReceiver), FileReceiver)
assert_type(aio.open_receiver("url"), aio.Receiver)
assert_type(aio.open_receiver("url", aio.RedisReceiver), aio.RedisReceiver)
assert_type(aio.open_receiver("url", FileReceiver), aio.ThreadedReceiver)
"""


def test_mypy_accepts_the_examples(tmp_path):
    (tmp_path / "mypy.ini").write_text(SETTINGS)
    (tmp_path / "stores.py").write_text(STORES)
    options = ["--config-file", tmp_path / "mypy.ini", "--cache-dir", ROOT / "build" / "examples-mypy-cache"]
    command = [sys.executable, "-m", "mypy", *options, "examples", tmp_path / "stores.py"]
    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr
