"""Runs an application in two workers of a real uWSGI, which imports it before the fork."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.tools.waiting import eventually


def outcomes_under_uwsgi(application, folder, options):
    """Return the line that each worker appends to the file ``outcomes``."""
    (folder / "shop.py").write_text(application)
    (outcomes := folder / "outcomes").touch()
    command = [Path(sys.executable).with_name("uwsgi"), "--home", sys.prefix, "--http-socket", "127.0.0.1:0"]
    command += ["--processes", "2", "--module", "shop", *options]
    with subprocess.Popen(command, cwd=folder, start_new_session=True) as server:
        try:
            eventually(lambda: outcomes.read_text().count("\n") == 2, "both workers have reported")
        finally:
            os.killpg(server.pid, signal.SIGKILL)
    return outcomes.read_text().splitlines()
