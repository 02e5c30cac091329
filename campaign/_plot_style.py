"""Styling shared by all plots.

The colours are from the Okabe-Ito palette, which is colour-blind safe.
"""

from typing import Any, Final

import plotly.graph_objects as go

FAULT: Final = "#5b6470"
WORK: Final = "#0072b2"
WORK_AREA: Final = "#5ba4cf"  # a lighter shade of WORK
REFUSED: Final = "#009e73"
LOST: Final = "#d55e00"
VIOLATION: Final = "#b3261e"
GRID: Final = "#e6e8eb"
TEXT: Final = "#3d444d"
_FONT: Final = "system-ui, -apple-system, 'Segoe UI', Roboto, 'Liberation Sans', Arial, sans-serif"


def figure(height: int, **layout: Any) -> go.Figure:
    return go.Figure(
        layout={
            "template": "none",
            "height": height,
            "font": {"family": _FONT, "size": 12, "color": TEXT},
            "paper_bgcolor": "rgba(0,0,0,0)",
            "plot_bgcolor": "rgba(0,0,0,0)",
            "showlegend": False,
            "hovermode": "closest",
            "hoverlabel": {"bgcolor": "white", "bordercolor": GRID, "font": {"color": TEXT}, "align": "left"},
            "dragmode": "zoom",
            **layout,
        }
    )


def html(plot: go.Figure, name: str) -> str:
    """Return the plot as an HTML fragment. The enclosing page must load plotly.js."""
    config = {"displayModeBar": False, "responsive": True, "showTips": False}
    text: str = plot.to_html(full_html=False, include_plotlyjs=False, div_id=name, config=config)
    return text
