"""Tests for `fork()`: the child holds no locks, never hangs, and does not affect its parent."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from zkfence.testing import LocalEnsemble


def test_forked_child_fails_fast_without_affecting_parent(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    program = Path(__file__).with_name("tools") / "forking_process.py"
    arguments = [sys.executable, "-W", "ignore::DeprecationWarning", program, zkfence_ensemble.hosts, zkfence_namespace]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=280, check=False)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert "Traceback" not in done.stderr, done.stderr
