"""Counters and violations that workloads report directly, because they are not visible in a ledger."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ._journal import DIRECTORY

_FILE: Final = Path(DIRECTORY, "tally")


def add(folder: Path, name: str, value: int | str) -> None:
    """Increment a counter, or report a violation if ``value`` is a string.

    Adding 0 declares a counter that must be nonzero by the end of the run.
    """
    with (folder / _FILE).open("ab", buffering=0) as file:
        file.write(json.dumps([name, value]).encode() + b"\n")


@dataclass(frozen=True)
class Tally:
    counts: Mapping[str, int] = field(default_factory=dict)
    violations: Sequence[str] = ()

    @property
    def missing(self) -> list[str]:
        return [name for name, count in self.counts.items() if not count]

    @classmethod
    def load(cls, folder: Path) -> Tally:
        counts, violations = Counter[str](), []
        text = (folder / _FILE).read_text() if (folder / _FILE).exists() else ""
        for name, value in map(json.loads, text.split("\n")[:-1]):  # the last line may be incomplete
            if isinstance(value, str):
                violations.append(f"{name}: {value}")
            else:
                counts[name] += value
        return cls(dict(sorted(counts.items())), violations)
