"""Fixtures that build the images in docker/ on demand and create one container cluster per test module."""

import functools
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from .tools.containers import Cluster

BUILD = Path(__file__).parents[2] / "docker" / "build.sh"


@functools.cache
def engine_error() -> str:
    """Return the error from contacting the Docker engine, or an empty string on success."""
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
            "container tests need a Docker engine; as root, `docker/with-engine.sh make test-all` starts one "
            f"({error.strip()})"
        )


@functools.cache
def build(image: str) -> str:
    built = subprocess.run([BUILD, image], stdout=subprocess.PIPE, text=True)
    assert built.returncode == 0, f"{image} could not be built: see above"
    return built.stdout.strip()


@pytest.fixture(scope="session")
def image() -> Callable[[str], str]:
    """Return a function that builds an image with build.sh and returns the image ID.

    Tests use the ID because a build in another checkout could reassign the tag.
    """
    return build


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster
