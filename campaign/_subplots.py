"""Vertically stacked plots with a shared x axis, so that zooming applies to all rows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import plotly.graph_objects as go

from . import _plot_style

_TITLE_HEIGHT, _FOOTER_HEIGHT, _LEFT, _RIGHT = 40, 40, 92, 34  # pixels
_AXIS_DEFAULTS: Final = {"fixedrange": True, "ticklabelstandoff": 6, "zeroline": False}


@dataclass(frozen=True)
class Row:
    """One subplot. ``height`` is in pixels, ``axis`` configures the y axis, and a ``title`` starts a new group."""

    height: int
    traces: Sequence[go.Bar | go.Scatter]
    axis: Mapping[str, Any]
    label: str = ""
    title: str = ""


def subplots(rows: Sequence[Row], start: datetime, end: datetime) -> go.Figure:
    height = sum(row.height + (_TITLE_HEIGHT if row.title else 0) for row in rows)
    figure = _plot_style.figure(height + _FOOTER_HEIGHT, margin={"l": _LEFT, "r": _RIGHT, "t": 0, "b": _FOOTER_HEIGHT})
    top = height
    for number, row in enumerate(rows, 1):
        suffix = "" if number == 1 else str(number)
        if row.title:
            top -= _TITLE_HEIGHT
            _write(figure, f"<b>{row.title}</b>", top + 8, x=-_LEFT, xanchor="left", yanchor="bottom", height=height)
        bottom = top - row.height
        if row.label:
            _write(figure, row.label, (top + bottom) / 2, x=-8, xanchor="right", yanchor="middle", height=height)
        axis = {"domain": [bottom / height, (top - 4) / height], **_AXIS_DEFAULTS, **row.axis}
        figure.update_layout({f"yaxis{suffix}": axis})
        for trace in row.traces:
            figure.add_trace(trace.update(yaxis=f"y{suffix}"))
        top = bottom
    margin = (end - start) / 100
    figure.update_layout(
        uniformtext={"mode": "hide", "minsize": 10},
        xaxis={
            "type": "date",
            "range": [start - margin, end + margin],
            "anchor": "free",
            "position": 0,
            "gridcolor": _plot_style.GRID,
            "tickformatstops": [
                {"dtickrange": [None, 999], "value": "%H:%M:%S.%L"},
                {"dtickrange": [1000, None], "value": "%H:%M:%S"},
            ],
            "hoverformat": "%H:%M:%S.%L",
            "showspikes": True,
            "spikemode": "across",
            "spikesnap": "cursor",
            "spikethickness": 1,
            "spikedash": "solid",
            "spikecolor": "#9aa2ad",
        },
    )
    return figure


def _write(figure: go.Figure, text: str, y: float, *, x: int, height: int, **anchors: str) -> None:
    figure.add_annotation(
        text=text, xref="paper", yref="paper", x=0, xshift=x, y=y / height, showarrow=False, **anchors
    )
