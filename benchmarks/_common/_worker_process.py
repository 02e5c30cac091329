"""Control of benchmark worker subprocesses over stdin and stdout."""

import json
import os
import select
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

_ROOT: Final = Path(__file__).parents[2]
_EXIT_TIMEOUT: Final = 10.0
_TAIL_LINES: Final = 15


class WorkerFailed(Exception):
    """A worker exited, timed out or produced a wrong result, so its measurement is invalid."""


class WorkerProcess:
    """A worker subprocess that starts on the first request, and restarts if it is used after being closed."""

    def __init__(self, command: Sequence[str], log: Path) -> None:
        """Prepare the worker. Its stderr is written to ``log``."""
        self._command = command
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None
        self._unread = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def request(self, command: str, *, timeout: float) -> dict[str, Any]:
        """Send a command and return the response. Raise `WorkerFailed` if none arrives within ``timeout`` seconds."""
        process = self._process or self._start()
        assert process.stdin is not None
        try:
            process.stdin.write(f"{command}\n".encode())
        except BrokenPipeError:
            raise self._failed("has exited") from None
        response: dict[str, Any] = json.loads(self._line(process, command, timeout))
        return response

    def close(self) -> None:
        """Close the worker's stdin and wait for it to exit. Kill it on timeout."""
        process, self._process = self._process, None
        if process is None:
            return
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.close()
        try:
            process.wait(_EXIT_TIMEOUT)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()

    def kill(self) -> None:
        """Kill the worker immediately."""
        if self._process is not None:
            self._process.kill()
        self.close()

    def _start(self) -> subprocess.Popen[bytes]:
        self._unread = b""
        paths = [str(_ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                self._command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
                start_new_session=True,  # only the benchmark receives Ctrl-C; it then stops its workers
            )
        return self._process

    def _line(self, process: subprocess.Popen[bytes], command: str, timeout: float) -> bytes:
        assert process.stdout is not None
        deadline = time.monotonic() + timeout
        while b"\n" not in self._unread:
            if not select.select([process.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise self._failed(f"did not respond to {command!r} within {timeout:g} s")
            chunk = os.read(process.stdout.fileno(), 65536)
            if not chunk:
                raise self._failed("has exited")
            self._unread += chunk
        line, _, self._unread = self._unread.partition(b"\n")
        return line

    def _failed(self, reason: str) -> WorkerFailed:
        tail = self._log.read_text(errors="replace").splitlines()[-_TAIL_LINES:]
        return WorkerFailed("\n".join([f"the worker {reason}", *tail]))
