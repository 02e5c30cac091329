"""The files that a failed backup leaves, and checks that a restore rejects them."""

import os

DAMAGES = {
    "missing": os.unlink,
    "empty": lambda path: os.truncate(path, 0),
    "half": lambda path: os.truncate(path, path.stat().st_size // 2),
    "one page short": lambda path: os.truncate(path, path.stat().st_size - 4096),
    "one byte short": lambda path: os.truncate(path, path.stat().st_size - 1),
}


def must_fail(command):
    """Invert the command's status."""
    return f"! {{ {command}; }}"


def contents(directory):
    return {path.relative_to(directory): path.is_file() and path.read_bytes() for path in directory.rglob("*")}
