"""The playground's Compose file, as Compose itself reads it. This needs no Docker engine."""

import json
import shutil
import subprocess
import sysconfig
from pathlib import Path

from .conftest import ROOT


def test_services_have_dockerfiles_and_listen_only_on_loopback():
    compose = shutil.which("docker-compose", path=sysconfig.get_path("scripts")) or "docker-compose"
    command = [compose, "--file", ROOT / "docker" / "compose.yaml", "--profile", "metrics", "config", "--format=json"]
    services = json.loads(subprocess.check_output(command))["services"].values()

    assert all(Path(each["build"]["context"], each["build"]["dockerfile"]).is_file() for each in services)
    assert {port.get("host_ip") for each in services for port in each.get("ports", ())} == {"127.0.0.1"}
