"""Running a documented procedure, as an operator who pastes each code block whole."""

import os
import re
import shlex
import subprocess
import sysconfig
from collections.abc import Mapping
from pathlib import Path

from tests.tools.pages import blocks, page_path
from tests.tools.waiting import TIMEOUT
from zkfence_receivers.testing._postgres import find_postgres

from .bank import Bank


def _section(page: str, heading: str) -> re.Match[str]:
    text = page_path(page).read_text(encoding="utf-8")
    section = re.search(rf"^(#+) {re.escape(heading)}\n.*?(?=^(?!\1#)##+ |\Z)", text, re.DOTALL | re.MULTILINE)
    assert section, f"{page} has no section {heading!r}"
    return section


def section_text(page: str, heading: str) -> str:
    return _section(page, heading)[0]


def code_blocks(page: str, heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks of a section, including its subsections, in order."""
    section = _section(page, heading)
    first, last = (section.string.count("\n", 0, position) for position in section.span())
    found = blocks(page_path(page))
    return [block.code.strip() for block in found if first < block.line <= last and block.language == language]


def inline_code(page: str, heading: str, pattern: str) -> list[str]:
    """Return the code spans of a section that match ``pattern``, for steps that the page gives in its prose."""
    return re.findall(f"`({pattern})`", section_text(page, heading))


def redis_login(page: str) -> str:
    """Return the instructions for logging in to Redis, or nothing if the runbook does not link to them."""
    is_linked = "conventions.md#to-redis" in page_path(page).read_text(encoding="utf-8")
    return section_text("conventions.md", "To Redis") if is_linked else ""


class Operator:
    """Runs commands in the working directory. ``addresses`` maps the page's examples to the drill's servers."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        self._addresses = addresses

    def filled_in(self, text: str) -> str:
        text = re.sub("|".join(map(re.escape, self._addresses)), lambda found: self._addresses[found[0]], text)
        assert not re.search(r"\.example|zk1:", text), f"an example address was not replaced: {text}"
        return text

    def run(self, command: str, *, status: int = 0) -> str:
        """Run a command, confirm its prompt, check its exit status and return all its output."""
        # pg_dump must be at least as new as the server.
        path = [sysconfig.get_path("scripts"), str(Path(find_postgres()).resolve().parent), os.environ["PATH"]]
        done = subprocess.run(
            ["bash", "-c", self.filled_in(command)],  # like an interactive shell, it continues after an error
            env=os.environ | {"PATH": os.pathsep.join(path)},
            input="y\n",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert done.returncode == status, f"{command}\n{done.stdout}"
        return done.stdout.strip()


def run(bank: Bank, command: str, *, status: int = 0, **options: str) -> str:
    """Run a ``zkfence`` command with the bank's addresses. ``options`` replace the example values of flags."""
    words = shlex.split(command.replace("\\\n", ""), comments=True)
    assert "--zk" in words, f"the command would use the default hosts: {command}"
    for flag, value in options.items():
        words[words.index(f"--{flag}") + 1] = value
    operator = Operator({"zk1:2181,zk2:2181,zk3:2181": bank.hosts, "host=db.example dbname=shop": bank.ledger.url})
    return operator.run(shlex.join(words), status=status)
