"""Updating the lock benchmark results in the documentation."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from ._results import Results
from ._table import report

ROOT: Final = Path(__file__).parents[2]
PAGE: Final = Path("docs/internals/benchmarks.md")
_FIGURES: Final = re.compile(r"(?<=<!-- figures of the locks, by --save -->\n).*?(?=<!-- end -->)", re.DOTALL)


def update(measured: Sequence[Results], facts: Mapping[str, str], root: Path = ROOT) -> None:
    """Write the results between the markers in the benchmark page, whose introduction names the machine and commit."""
    own = {name: value for name, value in facts.items() if name in ("Java", "kazoo", "Curator", "measured")}
    _replace(root / PAGE, report(measured, own))


def _replace(path: Path, figures: str) -> None:
    text, found = _FIGURES.subn(lambda _: f"\n{figures}\n\n", path.read_text(encoding="utf-8"))
    if not found:
        raise ValueError(f"{path} has no markers for the figures of the locks")
    path.write_text(text, encoding="utf-8")
