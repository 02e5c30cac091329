"""Running the commands of a documented procedure, as an operator who copies them from the page."""

from __future__ import annotations

import re
import shlex
import subprocess
import sysconfig
from pathlib import Path

from tests.tools.pages import ROOT, blocks
from tests.tools.waiting import TIMEOUT

from .bank import Bank


def commands(page: str, heading: str) -> list[str]:
    """Return the ``zkfence`` commands in the code blocks of a section, including its subsections, in order."""
    path = ROOT / "docs" / page
    text = path.read_text(encoding="utf-8")
    section = re.search(rf"^## {re.escape(heading)}\n.*?(?=^## |\Z)", text, re.DOTALL | re.MULTILINE)
    assert section, f"{page} has no section {heading!r}"
    first, last = (text.count("\n", 0, position) for position in section.span())
    code = "".join(block.code for block in blocks(path) if first < block.line <= last and block.language == "sh")
    return [line for line in code.replace("\\\n", "").splitlines() if line.startswith("zkfence ")]


def run(bank: Bank, command: str, *, status: int = 0, **options: str) -> str:
    """Run a command with the bank's addresses, confirm its prompt, check its exit status and return all its output.

    ``options`` replace the example values of flags, such as ``--id``.
    """
    addresses = {"zk1:2181,zk2:2181,zk3:2181": bank.hosts, "host=db.example dbname=shop": bank.dsn}
    program, *words = (addresses.get(word, word) for word in shlex.split(command, comments=True))
    assert bank.hosts in words, f"the example's hosts were not replaced: {command}"
    assert not any(".example" in word for word in words), f"the example's store was not replaced: {command}"
    for flag, value in options.items():
        words[words.index(f"--{flag}") + 1] = value
    done = subprocess.run(
        [Path(sysconfig.get_path("scripts"), program), *words],
        input="y\n",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == status, f"{command}\n{done.stdout}"
    return done.stdout
