"""Secrets from the environment, or from files as Docker and Kubernetes mount them."""

from __future__ import annotations

import os
from pathlib import Path


def secret(name: str) -> str | None:
    """Return the environment variable ``name``, or the content of the file that ``name + "_FILE"`` points to.

    Empty variables count as unset. Raises `ValueError` if both are set, or if the file is unreadable or empty.
    """
    value, path = os.environ.get(name), os.environ.get(f"{name}_FILE")
    if value and path:
        raise ValueError(f"both {name} and {name}_FILE are set: unset one of them")
    return read_secret(path, f"{name}_FILE") if path else value or None


def read_secret(path: str | os.PathLike[str], what: str) -> str:
    """Return the content of a file without trailing newlines. ``what`` names the setting in errors."""
    # The path is left out of the messages: a common mistake is to put the secret itself there.
    try:
        value = Path(path).expanduser().read_text(encoding="utf-8").rstrip("\r\n")
    except OSError as error:
        raise ValueError(f"cannot read the file that {what} points to: {error.strerror}") from None
    except UnicodeError:
        raise ValueError(f"the file that {what} points to is not UTF-8 text") from None
    if not value:
        raise ValueError(f"the file that {what} points to is empty")
    return value
