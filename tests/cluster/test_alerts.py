"""Run promtool's unit tests for the documented Prometheus alert rules and their messages."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(1200)  # includes building the image

ROOT = Path(__file__).parents[2]


def test_alert_rules_fire_as_expected(image: Callable[[str], str]) -> None:
    promtool = ["docker", "run", "--rm", "--volume", f"{ROOT}:/clone:ro", image("prometheus"), "promtool"]
    done = subprocess.run(
        [*promtool, "test", "rules", "/clone/tests/cluster/tools/alerts.yml"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
