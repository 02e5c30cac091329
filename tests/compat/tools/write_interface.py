"""Record a release's public interface and a pickled instance of each error class."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

from zkfence_receivers import Mark, Stamp, Token, ZkfenceError

from . import places
from .interface import errors, interface


def write_interface(release: Path) -> None:
    (release / "interface.json").write_bytes(places.to_json(interface()))
    stamp = Stamp(Token(7), "4711/reports/7", "holder", op=1)
    attributes = {"resource": "report-7", "stamp": stamp, "mark": Mark(Token(8), Token(8), stamp.lock, "other")}
    examples = {name: example(each, attributes) for name, each in errors().items()}
    (release / "errors.pickle").write_bytes(pickle.dumps(examples))


def example(error: type[ZkfenceError], attributes: dict[str, Any]) -> ZkfenceError:
    """Return an instance of the error class with the given attributes, bypassing its constructor."""
    made = error.__new__(error)
    made.args = ("what to do",)
    made.__dict__.update(attributes)
    return made
