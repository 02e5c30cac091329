"""Run the README's short worker with its own commands."""

import os
import subprocess
import sysconfig

import pytest

from ..tools.pages import ROOT, blocks


@pytest.mark.slow
def test_short_worker_counts_a_repeated_job_once(zookeeper, tmp_path) -> None:
    worker, commands = (block.code for block in blocks(ROOT / "README.md") if "credit.py" in block.code)
    (tmp_path / "credit.py").write_text(worker)
    commands = commands.replace("zk1:2181,zk2:2181,zk3:2181", zookeeper)
    path = sysconfig.get_path("scripts") + os.pathsep + os.environ["PATH"]
    environment = os.environ | {"PATH": path, "TMPDIR": str(tmp_path)}

    ran = subprocess.run(["bash", "-ec", commands], cwd=tmp_path, env=environment, capture_output=True, text=True)

    assert (ran.stdout, ran.stderr) == ("5\n5\n", "")
