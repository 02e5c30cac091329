"""Run the secured deployment scenario on local servers. `tests/cluster` runs it in containers."""

import os
from contextlib import closing

from zkfence.testing._installation import find_installation
from zkfence_receivers.testing._process import ServerProcess, Workspace

from .tools.scenario import run_failover_scenario
from .tools.servers import Deployment


def test_quickstart_and_commands_work_across_failover(monkeypatch):
    def launch(kind, name, command):
        process = ServerProcess(workspace, f"{name}-process")
        process.start(command)
        return process

    found, redis = find_installation(), os.environ.get("ZKFENCE_REDIS_SERVER", "redis-server")
    with closing(Workspace("secured")) as workspace:
        deployment = Deployment(workspace.path, launch, java=found.java, classpath=found.classpath, redis_server=redis)
        run_failover_scenario(deployment, monkeypatch)
