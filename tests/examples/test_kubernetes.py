"""Run the container commands of examples/kubernetes.yaml against the test ZooKeeper server."""

import contextlib
import os
import subprocess
import sysconfig
from pathlib import Path

import yaml

from ..tools.pages import ROOT
from ..tools.waiting import TIMEOUT


def test_container_command_and_readiness_probe_work(zookeeper: str, tmp_path: Path) -> None:
    deployment = yaml.safe_load((ROOT / "examples" / "kubernetes.yaml").read_text())["spec"]
    pod = deployment["template"]
    [container] = pod["spec"]["containers"]
    assert deployment["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert [variable["name"] for variable in container["env"]] == ["ZKFENCE_ZK"]

    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "scheduler.py").write_text("import time\nprint('at work', flush=True)\ntime.sleep(1000)")
    path = f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "ZKFENCE_ZK": zookeeper}
    command = container["command"] + container["args"]
    with (
        subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as scheduler,
        contextlib.ExitStack() as cleanup,
    ):
        cleanup.callback(scheduler.kill)
        assert scheduler.stdout is not None
        assert scheduler.stdout.readline() == "at work\n"
        subprocess.run(container["readinessProbe"]["exec"]["command"], env=environment, check=True)
        scheduler.terminate()
        assert scheduler.wait(TIMEOUT) == 143
