"""Tests for locating ZooKeeper and Java, and for the errors raised if they are missing."""

import os
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble, ServerFailed, ServerNotFound, _installation
from zkfence.testing._installation import find_installation


@pytest.fixture
def without_zookeeper(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Simulate a machine with Java but no ZooKeeper. Return the empty directory used for PATH and jars."""
    java = tmp_path / "jre" / "bin" / "java"
    java.parent.mkdir(parents=True)
    java.write_text("#!/bin/sh\n")
    java.chmod(0o755)
    empty = tmp_path / "empty"
    empty.mkdir()
    monkeypatch.setenv("JAVA_HOME", str(tmp_path / "jre"))
    monkeypatch.setenv("PATH", str(empty))
    for name in ("ZKFENCE_ZOOKEEPER_CLASSPATH", "ZOOKEEPER_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(_installation, "DEBIAN_JARS", empty)
    return empty


def touch(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def test_error_lists_searched_locations_and_install_hint(
    without_zookeeper: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("JAVA_HOME")
    with pytest.raises(ServerNotFound) as failure:
        LocalEnsemble().start()
    message = str(failure.value)
    assert "no Java" in message
    assert "no ZooKeeper: ZKFENCE_ZOOKEEPER_CLASSPATH and ZOOKEEPER_HOME are not set" in message
    assert f"{without_zookeeper}/zookeeper.jar" in message
    assert "apt install --no-remove libzookeeper-java default-jre-headless" in message


def test_error_names_only_missing_component(without_zookeeper: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ServerNotFound) as failure:
        find_installation()
    assert "no Java" not in str(failure.value)
    monkeypatch.delenv("JAVA_HOME")
    touch(without_zookeeper / "zookeeper.jar")
    with pytest.raises(ServerNotFound) as failure:
        find_installation()
    assert "no ZooKeeper" not in str(failure.value)


def test_classpath_source_precedence(without_zookeeper: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    debian = touch(without_zookeeper / "zookeeper.jar")
    assert find_installation().classpath.split(os.pathsep)[0] == str(debian)

    home = without_zookeeper / "release"
    touch(home / "lib" / "zookeeper-3.9.3.jar")
    monkeypatch.setenv("ZOOKEEPER_HOME", str(home))
    assert find_installation().classpath.split(os.pathsep) == [f"{home}/conf", f"{home}/lib/*", f"{home}/*"]

    named = str(touch(without_zookeeper / "named.jar"))
    monkeypatch.setenv("ZKFENCE_ZOOKEEPER_CLASSPATH", named)
    assert find_installation().classpath == named

    given = str(touch(without_zookeeper / "given.jar"))
    assert find_installation(given).classpath == given


@pytest.mark.parametrize("variable", ["ZOOKEEPER_HOME", "ZKFENCE_ZOOKEEPER_CLASSPATH"])
def test_invalid_configured_location_does_not_fall_back(
    without_zookeeper: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    touch(without_zookeeper / "zookeeper.jar")
    monkeypatch.setenv(variable, str(without_zookeeper / "nowhere"))
    with pytest.raises(ServerNotFound, match=f"{variable}='{without_zookeeper}/nowhere'"):
        find_installation()


def test_nonexistent_classpath_is_named_in_error(without_zookeeper: Path) -> None:
    with pytest.raises(ServerNotFound, match=r"classpath='/nowhere/a.jar:/nowhere/\*'"):
        LocalEnsemble(classpath="/nowhere/a.jar:/nowhere/*").start()


def test_java_falls_back_from_java_home_to_path(without_zookeeper: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    touch(without_zookeeper / "zookeeper.jar")
    java = touch(without_zookeeper / "java")
    java.chmod(0o755)
    assert find_installation().java != str(java)
    monkeypatch.setenv("JAVA_HOME", str(without_zookeeper / "nowhere"))
    assert find_installation().java == str(java)


@pytest.mark.slow
def test_starts_from_release_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    installed = find_installation().classpath.split(os.pathsep)
    jars = [Path(entry) for entry in installed if Path(entry).is_file()]
    if not jars:
        pytest.skip("the ZooKeeper of this machine is a release folder already")
    (tmp_path / "lib").mkdir()
    for jar in jars:
        (tmp_path / "lib" / jar.name).symlink_to(jar)
    monkeypatch.setenv("ZOOKEEPER_HOME", str(tmp_path))
    with LocalEnsemble(1) as ensemble:
        ensemble.wait_for_quorum()


def test_startup_failure_includes_log_tail(tmp_path: Path) -> None:
    with pytest.raises(ServerFailed, match="node-1 exited with status 1") as failure:
        LocalEnsemble(classpath=str(tmp_path)).start()
    assert "Could not find or load main class" in failure.value.log
    assert failure.value.log in str(failure.value)


def test_invalid_config_error_includes_server_message() -> None:
    with pytest.raises(ServerFailed) as failure:
        LocalEnsemble(config={"tickTime": "often"}).start()
    assert 'For input string: "often"' in failure.value.log
