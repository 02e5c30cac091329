"""What the set-up pages share: running their blocks, and the certificates."""

import shlex
import tempfile
from functools import cache
from pathlib import Path

from ..procedures import Operator, code_blocks


def run_in(directory, block, addresses=None, *, status=0):
    return Operator({"DIRECTORY": shlex.quote(str(directory)), **(addresses or {})}).run(
        f"cd DIRECTORY || exit\n{block}", status=status
    )


def filled_in(page, heading, addresses):
    """Return the configuration blocks of a section."""
    return [Operator(addresses).filled_in(block) + "\n" for block in code_blocks(page, heading, "text")]


@cache
def certificates():
    """Return the content of the two files that the page's openssl block creates for a machine."""
    [block] = code_blocks("setup-zookeeper.md", "Create the certificates")
    with tempfile.TemporaryDirectory() as directory:
        run_in(directory, block, {"HOST": "localhost", "ADDRESS": "127.0.0.1"})
        return {path.name: path.read_text() for path in Path(directory, "localhost").iterdir()}
