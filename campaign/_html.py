"""The self-contained HTML report of a campaign."""

from collections.abc import Sequence
from io import StringIO
from pathlib import Path
from typing import Final

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from plotly.offline import get_plotlyjs
from rich.console import Console

from zkfence.cli._verify import render_timeline
from zkfence.verify import Operation, Report, Violation

from . import _plot_style
from ._recovery_plot import draw_recoveries
from ._results import Results
from ._tables import in_milliseconds, in_seconds
from ._timeline import draw_timeline

PAGE: Final = "report.html"
_MAX_SHOWN: Final = 3  # maximum number of violations shown per kind
_CONSOLE_WIDTH: Final = 1000  # columns; wide enough to avoid wrapping the diagrams


def save_page(folder: Path, results: Results, operations: Sequence[Operation], report: Report) -> Path:
    """Write the HTML report and return its path. ``results`` must have been computed from ``report``."""
    metrics = results.metrics
    pages = Environment(
        loader=FileSystemLoader(Path(__file__).parent), autoescape=True, undefined=StrictUndefined, trim_blocks=True
    )
    pages.filters |= {"seconds": in_seconds, "milliseconds": in_milliseconds}
    page = pages.get_template("page.html").render(
        results=results,
        metrics=metrics,
        plotly=get_plotlyjs(),
        timeline=_plot_style.html(draw_timeline(operations, metrics), "timeline"),
        recoveries=_plot_style.html(draw_recoveries(metrics.recoveries), "recoveries"),
        shown=_MAX_SHOWN,
        picture=lambda violation: _picture(violation, report),
    )
    path = folder / PAGE
    path.write_text(page, encoding="utf-8")
    return path


def _picture(violation: Violation, report: Report) -> str:
    console = Console(file=StringIO(), width=_CONSOLE_WIDTH, record=True)
    console.print(render_timeline(violation.evidence, report.origins(violation)))
    return "\n".join(line.rstrip() for line in console.export_text().splitlines())
