"""Extract the command-line interface from the ``--help`` output, independently of the parser library."""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from functools import cache
from typing import Any, Final
from unittest import mock

import typer.main

import zkfence.cli

_SECTION: Final = re.compile(r"^(Arguments|Options|Commands):\n((?:  .*\n)+)", re.MULTILINE)
_ENTRY: Final = re.compile(r"^  (\S.*(?:\n    .*)*)", re.MULTILINE)
_DEFAULT: Final = re.compile(r"default: ([^;\]]*)")


def commands(*words: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and interface of the given command and of all its subcommands.

    In each interface, ``arguments`` has one boolean per positional argument, which is true if the argument is required.
    ``options`` maps each option name to its metavar (``TOKEN``, ``<file|redis>``, or empty for a flag), whether it is
    required, and its default.
    """
    sections = {
        heading: [_entry(each) for each in _ENTRY.findall(text)] for heading, text in _SECTION.findall(_help(words))
    }
    yield (
        " ".join(["zkfence", *words]),
        {
            "arguments": ["required" in notes for _, notes in sections.get("Arguments", [])],
            "options": dict(_options(sections["Options"])),
        },
    )
    for word, _ in sections.get("Commands", []):
        yield from commands(*words, word)


_cached_get_command: Final = cache(typer.main.get_command)  # building the command tree is slower than printing help


def _help(words: tuple[str, ...]) -> str:
    output = io.StringIO()
    with (
        mock.patch.object(sys, "argv", ["zkfence", *words, "--help"]),
        mock.patch.object(sys, "excepthook", sys.excepthook),  # typer replaces it
        mock.patch.object(typer.main, "get_command", _cached_get_command),
        redirect_stdout(output),
        suppress(SystemExit),
    ):
        zkfence.cli.main()
    return output.getvalue()


def _entry(text: str) -> tuple[str, str]:
    """Split a help entry into its name and the bracketed notes at the end of its description."""
    head, _, output = re.sub(r"\n +", "  ", text).partition("  ")
    return head, " ".join(output.rpartition("[")[2].split()) if output.endswith("]") else ""


def _options(entries: list[tuple[str, str]]) -> Iterator[tuple[str, dict[str, Any]]]:
    for head, notes in entries:
        default = _DEFAULT.search(notes)
        *names, last = head.split(", ")
        last, _, value = last.partition(" ")
        for name in (*names, last):
            yield name, {"value": value, "required": "required" in notes, "default": default and default[1]}
