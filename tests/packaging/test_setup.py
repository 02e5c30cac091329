"""Tests for the setup scripts on a simulated machine where they cannot install missing packages."""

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
    for name in "constraints.txt", ".python-version":
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def _program(path: Path, line: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{line}\n", encoding="utf-8")
    path.chmod(0o755)


def _set_up(machine: Path, *level: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["/bin/sh", machine / "scripts" / "setup.sh", *level],
        env={
            "PATH": str(machine / "bin"),
            "ZOOKEEPER_HOME": "/opt/zookeeper",
            "ZKFENCE_TEST_ROOT": str(machine),
            **environment,
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    )


def test_prints_install_command_without_root(machine: Path) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")

    ran = _set_up(machine)

    assert ran.returncode == 1
    (command,) = [line for line in ran.stderr.splitlines() if "install-debian-packages.sh" in line]
    wanted = {"python3", "default-jre-headless", "redis-server"}
    assert wanted <= set(command.split())


@pytest.mark.parametrize("level", ["demo", "test", "all"])
def test_only_the_last_level_installs_tools_of_the_second_tier(machine: Path, level: str) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")

    ran = _set_up(machine, level, JAVA_HOME=str(machine))

    (command,) = [line for line in ran.stderr.splitlines() if "install-debian-packages.sh" in line]
    tools = {"rsync", "rclone", "pgpool2", "default-jdk-headless"}
    assert tools & set(command.split()) == (tools if level == "all" else set())


def test_installed_packages_are_not_requested(machine: Path) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")
    _program(machine / "bin" / "redis-server", "echo 'Redis server v=7.0.0 sha=00000000:0 malloc=libc bits=64'")
    _program(machine / "bin" / "java", """echo 'openjdk version "11.0.2" 2019-01-15' >&2""")

    ran = _set_up(machine)

    (command,) = [line for line in ran.stderr.splitlines() if "install-debian-packages.sh" in line]
    assert command.endswith(".sh' python3 python3-venv")


def test_broken_java_is_reported_missing(machine: Path) -> None:
    _program(machine / "bin" / "apt-get", "exit 1")
    _program(machine / "bin" / "java", "echo 'Unable to locate a Java Runtime.' >&2")

    assert "default-jre-headless" in _set_up(machine).stderr


@pytest.mark.parametrize(
    ("path", "version", "variable"),
    [
        ("bin/java", 'java version "1.8.0_292"', "JAVA_HOME"),
        ("bin/redis-server", "Redis server v=6.2.14 sha=00000000:0 bits=64", "ZKFENCE_REDIS_SERVER"),
        ("bin/etcd", "etcd Version: 3.3.25", "ZKFENCE_ETCD"),
        ("usr/lib/postgresql/12/bin/postgres", "postgres (PostgreSQL) 12.22", "ZKFENCE_POSTGRES_BIN"),
        ("usr/share/java/zookeeper.jar", "", "ZOOKEEPER_HOME"),
    ],
)
def test_old_server_stops_the_setup_before_any_change(machine, path, version, variable):
    _program(machine / "bin" / "id", "echo 0")
    _program(machine / "bin" / "apt-get", f": >{machine}/called")
    _program(machine / path, f"echo '{version}'")
    before = set(machine.rglob("*"))

    ran = _set_up(machine, "test", ZOOKEEPER_HOME="")

    assert ran.returncode == 1
    assert "too old" in ran.stderr
    assert variable in ran.stderr
    assert set(machine.rglob("*")) == before


def test_variables_select_servers_beside_old_ones(machine):
    for folder, version in (("bin", "1.8.0"), ("new/bin", "21")):
        for name in ("java", "redis-server", "etcd", "postgres", "mysqld"):
            _program(machine / folder / name, f"""echo 'version "{version}"'""")
    names = {"REDIS_SERVER": "redis-server", "ETCD": "etcd", "POSTGRES_BIN": "", "MARIADB_BIN": "mysqld"}
    variables = {f"ZKFENCE_{variable}": f"{machine}/new/bin/{name}" for variable, name in names.items()}

    assert _set_up(machine, "test", JAVA_HOME=f"{machine}/new", **variables).stderr.endswith("-venv curl\n")


def test_packages_are_listed_before_sudo_runs(machine):
    _program(machine / "bin" / "apt-get", "exit 1")
    _program(machine / "bin" / "sudo", "kill $PPID")

    assert "redis-server" in _set_up(machine).stderr


def test_docs_need_no_system_package_except_python(machine):
    assert _set_up(machine, "docs").stderr.endswith(": python3 python3-venv\n")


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
