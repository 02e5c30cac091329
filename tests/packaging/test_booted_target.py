"""`make test-booted` explains what it lacks before it installs or downloads anything."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.tools.pages import ROOT


@pytest.mark.parametrize(("user_id", "message"), [(1000, "needs root"), (0, "needs to create namespaces")])
def test_stops_before_the_setup_without_root_or_namespaces(tmp_path, user_id, message):
    shutil.copy(ROOT / "Makefile", tmp_path)
    shutil.copytree(ROOT / "tests/booted", tmp_path / "tests/booted")
    (tmp_path / "scripts").mkdir()
    for name, script in {"id": f"echo {user_id}", "unshare": "false", "scripts/setup.sh": "touch installed"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    ran = subprocess.run(["make", "test-booted"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ran.returncode != 0
    assert message in ran.stderr
    assert not (tmp_path / "installed").exists()


def test_unknown_release_is_rejected():
    ran = subprocess.run([sys.executable, "-m", "tests.booted", "debian-9"], cwd=ROOT, capture_output=True, text=True)
    assert ran.returncode == 2
    assert "choose from: debian-12 debian-13" in ran.stderr
