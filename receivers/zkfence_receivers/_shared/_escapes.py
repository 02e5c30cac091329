"""Escaping of text from other processes, such as lock names, for terminals and logs."""

from __future__ import annotations


def escaped(text: str, *, keep: str = "") -> str:
    """Escape unprintable characters except those in ``keep``, so that a name cannot fake a line or drive a terminal."""
    return "".join(each if each.isprintable() or each in keep else repr(each)[1:-1] for each in text)
