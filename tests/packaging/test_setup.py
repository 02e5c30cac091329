"""Tests for the setup scripts on a simulated machine where they cannot install missing packages."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from .conftest import ROOT

# The programs that setup.sh may use before it has checked the prerequisites.
_TOOLS = ["cat", "cmp", "dirname", "mkdir", "sed", "sh", "uname"]


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """A simulated machine with the setup scripts and a minimal ``bin`` directory for PATH.

    The user is not root, and sudo, Python, Java and Redis are missing.
    """
    tools = tmp_path / "bin"
    tools.mkdir()
    for name in _TOOLS:
        found = shutil.which(name)
        assert found, name
        (tools / name).symlink_to(found)
    _program(tools / "id", "echo 1000")
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    shutil.copy(ROOT / "constraints.txt", tmp_path)
    return tmp_path


def _program(path: Path, line: str) -> None:
    path.write_text(f"#!/bin/sh\n{line}\n", encoding="utf-8")
    path.chmod(0o755)


def _set_up(machine: Path, *level: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["/bin/sh", machine / "scripts" / "setup.sh", *level],
        env={"PATH": str(machine / "bin"), "ZOOKEEPER_HOME": "/opt/zookeeper", **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    )


def test_prints_apt_command_without_root(machine: Path) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")

    ran = _set_up(machine)

    assert ran.returncode == 1
    (command,) = [line for line in ran.stderr.splitlines() if "apt-get" in line]
    wanted = {"python3", "default-jre-headless", "redis-server"}
    assert wanted <= set(command.split())


@pytest.mark.parametrize("level", ["demo", "test", "all"])
def test_only_the_last_level_installs_tools_of_the_second_tier(machine: Path, level: str) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")

    ran = _set_up(machine, level, JAVA_HOME=str(machine))

    (command,) = [line for line in ran.stderr.splitlines() if "apt-get" in line]
    tools = {"rsync", "rclone", "default-jdk-headless", "nodejs", "npm"}
    assert tools & set(command.split()) == (tools if level == "all" else set())


def test_installed_services_are_disabled_without_systemd(machine: Path) -> None:
    tools, disabled = machine / "bin", machine / "disabled"
    for name in ("chmod", "grep", "rm"):
        found = shutil.which(name)
        assert found, name
        (tools / name).symlink_to(found)
    for folder in ("usr/sbin", "etc"):
        (machine / folder).mkdir(parents=True)
    _program(tools / "apt-get", "exit 0")
    # Like Debian's deb-systemd-helper, the stub fails unless DPKG_MAINTSCRIPT_PACKAGE is set.
    _program(tools / "deb-systemd-helper", f'[ -n "$DPKG_MAINTSCRIPT_PACKAGE" ] && echo "$*" >>{disabled}')
    _program(tools / "update-rc.d", f'echo "$*" >>{disabled}')

    subprocess.run(
        [
            "/bin/sh",
            machine / "scripts" / "install-debian-packages.sh",
            "default-jre-headless",
            "redis-server",
            "etcd-server",
            "nginx",
        ],
        env={"PATH": str(tools), "ZKFENCE_TEST_ROOT": str(machine)},
        check=True,
        timeout=60,
    )

    assert disabled.read_text().splitlines() == [
        "disable redis-server.service",
        "redis-server disable",
        "disable etcd.service",
        "etcd disable",
        "disable nginx.service",
        "nginx disable",
    ]
    assert [path for folder in ("usr", "etc") for path in (machine / folder).rglob("*") if path.is_file()] == []


def test_installed_packages_are_not_requested(machine: Path) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")
    _program(machine / "bin" / "redis-server", "echo 'Redis server v=6.2.0 sha=00000000:0 malloc=libc bits=64'")
    _program(machine / "bin" / "java", """echo 'openjdk version "11.0.2" 2019-01-15' >&2""")

    ran = _set_up(machine)

    (command,) = [line for line in ran.stderr.splitlines() if "apt-get" in line]
    assert command.endswith("--no-install-recommends python3 python3-venv")


@pytest.mark.parametrize("version", ['java version "1.8.0_292"', "The operation couldn't be completed."])
def test_old_or_broken_java_is_reported_missing(machine: Path, version: str) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")
    _program(machine / "bin" / "java", f"cat >&2 <<'EOF'\n{version}\nEOF")

    assert "default-jre-headless" in _set_up(machine).stderr


def test_old_redis_is_reported_missing(machine: Path) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")
    _program(machine / "bin" / "redis-server", "echo 'Redis server v=6.0.16 sha=00000000:0 malloc=libc bits=64'")

    assert "redis-server" in _set_up(machine).stderr


def test_lists_prerequisites_without_apt(machine: Path) -> None:
    ran = _set_up(machine)

    assert ran.returncode == 1
    assert "Java 11" in ran.stderr
    assert "redis-server" in ran.stderr


def test_unusable_interpreter_is_rejected_before_any_change(machine: Path) -> None:
    (machine / ".venv" / "made-from").mkdir(parents=True)
    before = set(machine.rglob("*"))

    ran = _set_up(machine, PYTHON="/no such/python")

    assert ran.returncode == 1
    assert "/no such/python" in ran.stderr
    assert set(machine.rglob("*")) == before


def test_foreign_virtual_environment_is_not_modified(machine: Path) -> None:
    theirs = machine / ".venv" / "pyvenv.cfg"
    theirs.parent.mkdir()
    theirs.write_text("home = /usr/bin\n")

    ran = _set_up(machine)

    assert ran.returncode == 1
    assert "mv .venv" in ran.stderr
    assert theirs.exists()
