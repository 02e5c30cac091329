"""The images of docker/, built where they are missing or out of date; and one cluster of containers for each file."""

from __future__ import annotations

import functools
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from .tools.containers import Cluster

BUILD = Path(__file__).parents[2] / "docker" / "build.sh"


@functools.cache
def engine_error() -> str:
    """Why no engine answers; empty where one does."""
    try:
        return subprocess.run(
            ["docker", "version"], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        ).stderr
    except FileNotFoundError as error:
        return str(error)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    if error := engine_error():
        pytest.skip(
            "container tests need a Docker engine; as root, `docker/with-engine.sh make test` starts a temporary one "
            f"({error.strip()})"
        )


@functools.cache
def build(image: str) -> str:
    built = subprocess.run([BUILD, image], stdout=subprocess.PIPE, text=True)
    assert built.returncode == 0, f"{image} could not be built: see above"
    return built.stdout.strip()


@pytest.fixture(scope="session")
def image() -> Callable[[str], str]:
    """Builds one of build.sh's images, and tells its id: its name may belong to another clone's a moment later."""
    return build


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster
