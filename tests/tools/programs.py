"""Running a server program with its child processes."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Self

from .waiting import TIMEOUT, eventually


class Program:
    """Runs ``python ARGUMENTS`` in a new process group, which is killed on exit. A failed test shows its log."""

    def __init__(self, arguments: list[str], directory: Path, environment: Mapping[str, str], log: Path) -> None:
        self._log = log
        with log.open("w") as output:
            self._process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=directory,
                env={**os.environ, **environment},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        print(f"--- {self._log.name}\n{self.log[-20_000:]}")

    @property
    def log(self) -> str:
        return self._log.read_text()

    def wait_for(self, pattern: str, times: int = 1) -> list[str]:
        """Return the matches in the log, once there are enough."""
        eventually(lambda: len(re.findall(pattern, self.log)) >= times, f"the log shows {pattern}", 120, every=0.1)
        return re.findall(pattern, self.log)

    def stop(self) -> int:
        self._process.terminate()
        return self.wait()

    def wait(self) -> int:
        return self._process.wait(TIMEOUT)
