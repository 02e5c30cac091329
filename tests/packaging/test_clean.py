"""`make clean` and `make distclean`."""

import shutil
import subprocess
from pathlib import Path


def test_only_distclean_removes_the_python_that_the_setup_downloaded(tmp_path):
    shutil.copy(Path(__file__).parents[2] / "Makefile", tmp_path)
    for name in "zkfence receivers tests benchmarks campaign examples .venv build/python build/site".split():  # noqa: SIM905
        (tmp_path / name).mkdir(parents=True)
    subprocess.run(["make", "clean"], cwd=tmp_path, check=True)
    assert [each.name for each in (tmp_path / "build").iterdir()] == ["python"]
    subprocess.run(["make", "distclean"], cwd=tmp_path, check=True)
    assert not (tmp_path / "build").exists()
