"""Record a release's public interface and a pickled instance of each error class."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

from zkfence_receivers import Mark, Stamp, Token, ZkfenceError

from . import places
from .baselines import recorded_interface
from .interface import errors, interface


def write_interface(release: Path) -> None:
    path = release / "interface.json"
    path.unlink(missing_ok=True)
    path.write_bytes(places.to_json(_changes(recorded_interface(release.name), interface())))
    stamp = Stamp(Token(7), "4711/reports/7", "holder", op=1)
    attributes = {"resource": "report-7", "stamp": stamp, "mark": Mark(Token(8), Token(8), stamp.lock, "other")}
    examples = {name: example(each, attributes) for name, each in errors().items()}
    (release / "errors.pickle").write_bytes(pickle.dumps(examples))


def _changes(before: Any, now: Any) -> Any:
    if isinstance(before, dict) and isinstance(now, dict):
        return {key: _changes(before.get(key), now[key]) for key in now if key not in before or before[key] != now[key]}
    return now


def example(error: type[ZkfenceError], attributes: dict[str, Any]) -> ZkfenceError:
    """Return an instance of the error class with the given attributes, bypassing its constructor."""
    made = error.__new__(error)
    made.args = ("what to do",)
    made.__dict__.update(attributes)
    return made
