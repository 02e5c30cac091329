"""Self-contained HTML plot of the results."""

from collections.abc import Sequence
from html import escape
from pathlib import Path
from textwrap import wrap
from typing import Final

import plotly.graph_objects as go
from plotly.subplots import make_subplots

from ._contender import CONTENDERS, Contender
from ._results import Results

# The Okabe-Ito palette, which is colour-blind safe.
_PALETTE: Final = ("#0072b2", "#56b4e9", "#009e73", "#d55e00", "#e69f00")
_COLOURS: Final = dict(zip(CONTENDERS, _PALETTE, strict=True))
_PANEL_HEIGHT, _HEADER_HEIGHT, _FOOTER_HEIGHT = 400, 80, 110  # pixels
_CAPTION_WIDTH: Final = 180  # characters per caption line


def save(path: Path, all_results: Sequence[Results], caption: str) -> None:
    """Write a bar chart of the medians, with min-max error bars and one panel per server setting."""
    titles = [f"cycles per second, {results.setting.title}" for results in all_results]
    height = _PANEL_HEIGHT * len(all_results)
    figure = make_subplots(len(all_results), 1, subplot_titles=titles, vertical_spacing=90 / height)
    for line, results in enumerate(all_results, 1):
        for contender in results.contenders:
            bars = _bars(results, contender)
            # one legend entry toggles the bars in all panels
            bars.update(legendgroup=contender.name, showlegend=line == 1)
            figure.add_trace(bars, line, 1)
    figure.update_yaxes(type="log", dtick="D2")  # ticks at 1, 2, 5, 10, …
    figure.update_layout(
        template="plotly_white",
        height=_HEADER_HEIGHT + height + _FOOTER_HEIGHT,
        margin={"l": 50, "r": 20, "t": _HEADER_HEIGHT, "b": _FOOTER_HEIGHT},
        legend={"orientation": "h", "yref": "container", "y": 1, "yanchor": "top"},
    )
    figure.add_annotation(
        text="<br>".join(map(escape, wrap(caption, _CAPTION_WIDTH))),
        align="left",
        font={"size": 10},
        showarrow=False,
        x=0,
        xref="paper",
        y=0,
        yref="paper",
        yanchor="top",
        yshift=-40,
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.write_html(path)


def _bars(results: Results, contender: Contender) -> go.Bar:
    summaries = {row.name: summary for row in results.rate_rows if (summary := results.series[row, contender].rate)}
    return go.Bar(
        name=contender.title,
        x=list(summaries),
        y=[summary.median for summary in summaries.values()],
        error_y={
            "array": [summary.maximum - summary.median for summary in summaries.values()],
            "arrayminus": [summary.median - summary.minimum for summary in summaries.values()],
            "thickness": 1,
            "width": 2,
        },
        marker={"color": _COLOURS[contender]},
    )
