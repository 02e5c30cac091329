"""Timeline plot of a run, showing faults, grant rates and stale writes."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from html import escape
from operator import attrgetter
from typing import Any, Final

import plotly.graph_objects as go

from zkfence.verify import Operation, Violation
from zkfence_receivers import Token

from . import _plot_style
from ._faults import LANES, name_of
from ._metrics import STALE, Metrics
from ._nemesis import FAULT
from ._subplots import Row, subplots

_LANE_OF: Final = {name_of(fault): lane for lane, (_, faults) in LANES.items() for fault in faults}
_OTHER: Final = "others"  # lane for unknown faults in histories from older versions
_OUTCOME_LABELS: Final = {"ok": "accepted", "fail": "failed:", "info": "outcome unknown:"}
_MAX_STEPS: Final = 3600  # longer runs use larger time buckets, to limit the page size
_LANE_HEIGHT, _CURVE_HEIGHT = 26, 62  # pixels
_MARKER_SCALE: Final = 1.4  # plotly draws a line marker this many times longer than its nominal size


@dataclass(frozen=True)
class Clock:
    """Converter from history timestamps (microseconds) to elapsed time, expressed as a date for the axis ticks."""

    start: int
    end: int

    def at(self, time: int) -> datetime:
        return datetime.fromtimestamp((min(time, self.end) - self.start) / 1e6, UTC)

    @property
    def step(self) -> int:
        """The width of a time bucket, in seconds."""
        return 1 + (self.end - self.start) // (_MAX_STEPS * 1_000_000)

    def step_of(self, operation: Operation) -> int:
        return (min(operation.completed, self.end) - self.start) // (self.step * 1_000_000)

    def text(self, operation: Operation) -> str:
        return " to ".join(f"{self.at(time):%H:%M:%S.%f}"[:-3] for time in (operation.invoked, operation.completed))


def draw_timeline(operations: Sequence[Operation], metrics: Metrics) -> go.Figure:
    """Draw the timeline. ``operations`` must not be empty."""
    ends = (each.invoked if each.outcome == "info" else each.completed for each in operations)
    clock = Clock(min(map(attrgetter("invoked"), operations)), max(ends))
    faults = [each for each in operations if each.action == FAULT]
    grants = [each for each in operations if each.action == "acquire" and each.outcome == "ok"]
    rows = [_faults(faults, clock), *_grants(grants, clock), _marks(metrics, clock)]
    return subplots([row for row in rows if row.height], clock.at(clock.start), clock.at(clock.end))


def _faults(faults: Sequence[Operation], clock: Clock) -> Row:
    """Draw each fault as a bar, with a line at its start so that instantaneous faults are visible."""
    lanes = [_LANE_OF.get(each.resource, _OTHER) for each in faults]
    starts = [clock.at(each.invoked) for each in faults]
    hover = {
        "hovertext": [f"<b>{escape(each.resource)}</b><br>{clock.text(each)}" for each in faults],
        "hoverinfo": "text",
    }
    bars = go.Bar(
        orientation="h",
        y=lanes,
        base=starts,
        x=[(min(each.completed, clock.end) - each.invoked) / 1000 for each in faults],
        width=0.8,
        marker={"color": _plot_style.FAULT, "line": {"width": 0}},
        text=[escape(each.resource) for each in faults],  # hidden if the bar is too short
        textposition="inside",
        insidetextanchor="start",
        textangle=0,
        textfont={"color": "white"},
        **hover,
    )
    line = {
        "symbol": "line-ns",
        "size": 0.8 * _LANE_HEIGHT / _MARKER_SCALE,
        "line": {"color": _plot_style.FAULT, "width": 2},
    }
    lines = go.Scatter(mode="markers", y=lanes, x=starts, marker=line, **hover)
    names = [name for name in (*LANES, _OTHER) if name in lanes]
    return Row(_LANE_HEIGHT * len(names), [bars, lines], _categories(names), title="Faults, by target")


def _categories(names: Sequence[str]) -> Mapping[str, Any]:
    """Return a category axis with the first name on top."""
    return {"type": "category", "categoryarray": names, "range": [len(names) - 0.5, -0.5]}


def _grants(grants: Iterable[Operation], clock: Clock) -> list[Row]:
    """Return one row of grant rates per lock, all on the same scale."""
    steps = range(1 + (clock.end - clock.start) // (clock.step * 1_000_000))
    counts: dict[str, Counter[int]] = defaultdict(Counter)
    for each in grants:
        counts[each.lock.partition("/")[2]][clock.step_of(each)] += 1
    peak = max((count for lock_counts in counts.values() for count in lock_counts.values()), default=0) / clock.step
    rows: list[Row] = []
    for lock, lock_counts in sorted(counts.items()):
        curve = go.Scatter(
            x0=clock.at(clock.start),
            dx=1000 * clock.step,
            y=[lock_counts[number] / clock.step for number in steps],
            line={"width": 0, "shape": "hv"},
            fill="tozeroy",
            fillcolor=_plot_style.WORK_AREA,
            hovertemplate="%{x|%H:%M:%S}: %{y:.3~g} grants per second<extra></extra>",
        )
        axis = {"range": [0, peak * 1.05], "side": "right", "nticks": 3, "gridcolor": _plot_style.GRID}
        title = "" if rows else "Grants per second, by lock"
        rows.append(Row(_CURVE_HEIGHT, [curve], axis, label=escape(lock), title=title))
    return rows


def _marks(metrics: Metrics, clock: Clock) -> Row:
    """Draw markers for stale writes, violations, and the writes that overwrote data in the unfenced control store."""
    refused = {each: f"stale write of {_describe(each)}" for each in metrics.stale if each.error == STALE}
    others = {
        each: f"stale write of {_describe(each)}<br>{_OUTCOME_LABELS[each.outcome]} {escape(each.error)}"
        for each in metrics.stale
        if each.error != STALE
    }
    overwritten = {
        each: f"{_describe(each)}<br>acknowledged lines that were lost here: {lines}"
        for each, lines in Counter(map(_last, metrics.lost)).items()
    }
    violated = {  # at most one per time bucket, to limit the page size
        clock.step_of(last): (last, f"{escape(each.subject)}<br>{escape(each.explanation)}")
        for each in reversed(metrics.violations)
        for last in [_last(each)]
    }
    marks = {
        "refused": _ticks(refused, _plot_style.REFUSED, clock),
        "not refused": _ticks(others, _plot_style.TEXT, clock),
        "control lost": _ticks(overwritten, _plot_style.LOST, clock),
        "violations": _ticks(dict(violated.values()), _plot_style.VIOLATION, clock),
    }
    names = [name for name, ticks in marks.items() if ticks.x]
    for name in names:
        marks[name].y = [name] * len(marks[name].x)
    title = "Stale writes, and data lost by the unfenced control"
    return Row(_LANE_HEIGHT * len(names), [marks[name] for name in names], _categories(names), title=title)


def _ticks(texts: Mapping[Operation, str], colour: str, clock: Clock) -> go.Scatter:
    return go.Scatter(
        mode="markers",
        x=[clock.at(each.completed) for each in texts],
        text=list(texts.values()),
        marker={
            "symbol": "line-ns",
            "size": 0.6 * _LANE_HEIGHT / _MARKER_SCALE,
            "line": {"color": colour, "width": 1.5},
        },
        hovertemplate="%{x|%H:%M:%S.%L}<br>%{text}<extra></extra>",
    )


def _last(violation: Violation) -> Operation:
    return max(violation.evidence, key=attrgetter("completed"))


def _describe(operation: Operation) -> str:
    description = (
        f"{operation.process} with token {Token(operation.token).dotted}, {operation.resource or operation.lock}"
    )
    return escape(description)
