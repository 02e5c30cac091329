"""Fixtures that keep file stores in memory, because these tests fsync thousands of small files.

`test_file_systems` and tests/kill_stores cover real disks.
"""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from zkfence_receivers._files._root import Keeping


@pytest.fixture(scope="session")
def memory_dir() -> Path | None:
    """Return an in-memory directory that supports extended attributes, or None."""
    folder = Path(tempfile.gettempdir())  # the `servers_in_memory` fixture points this at tmpfs
    try:
        with tempfile.NamedTemporaryFile(dir=folder) as file:
            os.setxattr(file.fileno(), "user.zkfence", b"")
    except AttributeError, OSError:
        return None
    return folder


@pytest.fixture
def tmp_path(memory_dir: Path | None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if memory_dir is None:
        yield tmp_path_factory.mktemp("files")
        return
    with tempfile.TemporaryDirectory(dir=memory_dir, prefix="zkfence-test-") as folder:
        yield Path(folder)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "store"


@pytest.fixture(params=list(Keeping))
def keeping(request: pytest.FixtureRequest) -> Keeping:
    return Keeping(request.param)
