"""End-to-end tests that run short fault-injection campaigns."""

import fcntl
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from campaign._programs import PROGRAMS
from zkfence.verify import read_history

ROOT = Path(__file__).parents[2]


def campaign(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "campaign", "--folder", str(folder), *options],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "receivers")])},
        capture_output=True,
        text=True,
        timeout=250,
        check=False,
    )


@pytest.mark.long
def test_only_unfenced_control_store_loses_writes(tmp_path: Path) -> None:
    faults = ["stale-writers", "killed-worker", "killed-leader", "killed-gateway", "wrong-worker-clocks"]
    faults += ["cut-off-server"]
    folder, stores = tmp_path / "campaign", "files,redis,gateway"
    result = campaign(folder, "--once", "--workers", "4", "--stores", stores, "--faults", ",".join(faults))
    assert result.returncode == 0, result.stdout + result.stderr
    results = json.loads((folder / "results.json").read_text())
    skipped = re.findall("(?:skipped: |; )([a-z ]+) [(]", result.stderr)  # faults that need root or a C compiler
    assert {name: each["number"] for name, each in results["faults"].items()} == {
        name.replace("-", " "): 1 for name in faults if name.replace("-", " ") not in skipped
    }
    assert results["refused_as_stale"] >= results["stale_writes"] >= 2
    assert results["lost_by_control"] >= 1
    assert "All guarantees held" in (folder / "report.html").read_text()
    assert results["violations"] == results["complaints"] == []


@pytest.mark.long
def test_all_programs_survive_lock_takeover_without_violations(tmp_path):
    faults = "stale-writers,overtaken-programs,paused-programs,killed-program"
    result = campaign(tmp_path, "--once", "--workers", "4", "--faults", faults)
    assert result.returncode == 0, result.stdout + result.stderr
    programs = json.loads((tmp_path / "results.json").read_text())["programs"]
    assert set(programs) == set(PROGRAMS)
    assert all(each["acknowledged"] and each["overtaken"] for each in programs.values())
    assert any(error.endswith(" fence") for error in programs["rogue"]["errors"])


@pytest.mark.long
def test_campaign_detects_unfenced_writer_if_triggers_are_disabled(tmp_path):
    options = ["--stores", "postgres", "--programs", "rogue", "--faults", "overtaken-programs", "--drop-triggers"]
    result = campaign(tmp_path, "--minutes", "0.25", "--workers", "1", *options)
    assert result.returncode == 1, result.stdout + result.stderr
    results = json.loads((tmp_path / "results.json").read_text())
    assert any(each.startswith("unfenced write") for each in results["programs"]["rogue"]["violations"])
    assert any(each.startswith("postgres: lost update") for each in results["complaints"])


@pytest.mark.slow
def test_faults_start_after_every_worker_has_acquired_a_lock(tmp_path):
    """With ``--once`` there is no pause before the restore, whose backup must already contain the namespace."""
    faults = "restored-ensemble,stale-writers"
    result = campaign(tmp_path, "--once", "--workers", "4", "--stores", "files", "--faults", faults)
    assert result.returncode == 0, result.stdout + result.stderr
    operations = read_history(tmp_path / "history").operations
    first_fault = min(each.invoked for each in operations if each.action == "fault")
    grants = [each for each in operations if (each.action, each.outcome) == ("acquire", "ok")]
    assert len({each.process for each in grants if each.completed < first_fault}) == 4


def test_output_directory_in_use_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "history").mkdir()
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = campaign(tmp_path, "--once")
    assert result.returncode == 3
    assert "--folder" in result.stderr
    assert (tmp_path / "history").exists()
