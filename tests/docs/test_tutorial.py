"""Follow the tutorial's steps with its own files and servers, and compare the output with its tables."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from ..tools.pages import blocks, page_path

PAGE = page_path("tutorial.md")
STEP = re.compile(r"^\| ([AB]) \| `(.+?)`(.*?) \| (.*) \|$", re.MULTILINE)


class Terminals:
    def __init__(self, directory, cleanup):
        self.directory, self.cleanup = directory, cleanup
        self.environment = {name: value for name, value in os.environ.items() if name != "ZKFENCE_NAMESPACE"}
        self.paused = {}

    def start(self, *arguments):
        """Run Python, and return the process and its first line of output."""
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.directory, env=self.environment, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process, process.stdout.readline()

    def run(self, *arguments):
        process, output = self.start(*arguments)
        process.stdin.write("\n")
        process.stdin.flush()
        return output + process.stdout.read()

    def follow(self, steps):
        for terminal, command, keys, result in steps:
            if command == "fg":
                process = self.paused.pop(terminal)
                process.send_signal(signal.SIGCONT)
                output = process.communicate("\n")[0]
            elif "Ctrl-Z" in keys:
                self.paused[terminal], output = self.start(*command.split()[1:])
                self.paused[terminal].send_signal(signal.SIGSTOP)
            else:
                output = self.run(*command.split()[1:])
            for expected in re.findall(r"`(.+?)`", result):
                assert expected in output, command


@pytest.mark.long
def test_tutorial_steps_give_documented_output(tmp_path):
    for block in blocks(PAGE):
        if name := re.match(r"# (\w+\.py)\n", block.code):
            (tmp_path / name[1]).write_text(block.code)
    [rejection] = [block.code.strip() for block in blocks(PAGE) if block.language == "text"]
    unprotected, protected = (STEP.findall(part) for part in PAGE.read_text().split("## 4. Protect the table"))
    assert (len(unprotected), len(protected)) == (3, 7)

    with ExitStack() as cleanup:
        terminals = Terminals(tmp_path, cleanup)
        servers, output = terminals.start("servers.py")
        assert "The servers are running" in output
        _, *variables = shlex.split((tmp_path / "tutorial.env").read_text())
        terminals.environment.update(each.split("=", 1) for each in variables)

        terminals.follow(unprotected)
        assert terminals.start("protect.py")[0].wait() == 0
        assert rejection in terminals.run("unfenced.py", "10")
        terminals.follow(protected)

        show = "receiver", "show", terminals.environment["DSN"], "account-1"
        process, _ = terminals.start("-c", "from zkfence.cli import main; main()", *show)
        assert "token 1.7" in process.stdout.read()
        servers.communicate("\n")
        assert servers.returncode == 0
