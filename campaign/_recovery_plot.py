"""Plot of recovery times, grouped by kind of fault."""

from collections.abc import Mapping
from html import escape
from typing import Final

import plotly.graph_objects as go

from . import _plot_style
from ._metrics import Recovery

_ROW_HEIGHT: Final = 27  # pixels
_FOOTER_HEIGHT: Final = 44
_JITTER: Final = (0.0, 0.18, -0.18, 0.09, -0.09)  # vertical offsets that keep equal values visible


def draw_recoveries(recoveries: Mapping[str, Recovery]) -> go.Figure:
    """Draw a dot for each fault and a line at the median of each kind, with the slowest kind on top."""
    medians = {name: each.median for name, each in recoveries.items() if each.median is not None}
    names = sorted(medians, key=lambda name: medians[name])
    dots = [
        (second, line + _JITTER[number % len(_JITTER)], escape(name))
        for line, name in enumerate(names)
        for number, second in enumerate(recoveries[name].seconds)
    ]
    figure = _plot_style.figure(
        _ROW_HEIGHT * len(names) + _FOOTER_HEIGHT,
        margin={"l": 8, "r": 12, "t": 0, "b": _FOOTER_HEIGHT},
        xaxis={"title": {"text": "seconds"}, "rangemode": "tozero", "gridcolor": _plot_style.GRID, "zeroline": False},
        yaxis={
            "tickvals": list(range(len(names))),
            "ticktext": [escape(name) for name in names],
            "range": [-0.6, len(names) - 0.4],
            "automargin": True,
            "ticklabelstandoff": 6,
            "fixedrange": True,
            "showgrid": False,
            "zeroline": False,
        },
    )
    figure.add_scatter(
        mode="markers",
        x=[second for second, _, _ in dots],
        y=[height for _, height, _ in dots],
        text=[name for _, _, name in dots],
        marker={"size": 7, "color": _plot_style.WORK, "opacity": 0.45},
        hovertemplate="%{text}: %{x:.2f} s<extra></extra>",
    )
    figure.add_scatter(
        mode="markers",
        x=[medians[name] for name in names],
        y=list(range(len(names))),
        marker={"symbol": "line-ns-open", "size": 15, "color": _plot_style.TEXT, "line": {"width": 2.5}},
        hovertemplate="median %{x:.2f} s<extra></extra>",
    )
    return figure
