"""Console table of the receiver benchmark results."""

from __future__ import annotations

from collections.abc import Iterator

from rich.table import Table

from .._common._summary import Summary
from ._cell import Cell
from ._pair import Side
from ._results import Quantity, Results, Series
from ._target import target_of

_NO_VALUE = "–"


def ratios(results: Results) -> Table:
    """Return a table with one line per store and scenario."""
    table = Table(title="Fenced writes compared with unfenced writes of the same durability", title_justify="left")
    table.add_column("store", no_wrap=True)
    table.add_column("row", no_wrap=True)
    for heading in (
        "fenced\nwrites/s",
        "unfenced\nwrites/s",
        "disk flushes\nper write",
        "client CPU\nµs per write",
        "ratio",
        "min – max",
        "target",
    ):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("reached")
    for pair in results.pairs:
        first = True
        for (of, row), series in results.series.items():
            if of is pair:
                table.add_row(pair.title if first else "", row.title, *_figures(series, target_of(pair, row)))
                first = False
        table.add_section()
    return table


def failures(results: Results) -> Iterator[str]:
    """Yield a message for each failed measurement."""
    for (pair, row), series in results.series.items():
        for failure in series.failures:
            yield f"{pair.title}, {row.title}: {failure}"


def _figures(series: Series, target: float | None) -> tuple[str, ...]:
    ratio = series.ratio()
    return (
        *(_format_median(series.summary(side, _rate), "{:,.0f}") for side in Side),
        _format_sides(series, _flushes, 1.0, "{:.1f}"),
        _format_sides(series, _cpu, 1e6, "{:,.0f}"),
        _format_median(ratio, "{:.2f}"),
        f"{ratio.minimum:.2f} – {ratio.maximum:.2f}" if ratio else _NO_VALUE,
        f"≥ {target:g}" if target else "",
        "" if target is None or ratio is None else "[green]yes" if ratio.median >= target else "[red]no",
    )


def _format_sides(series: Series, quantity: Quantity, unit: float, form: str) -> str:
    summaries = (series.summary(side, quantity) for side in Side)
    return " / ".join(_NO_VALUE if summary is None else form.format(summary.median * unit) for summary in summaries)


def _format_median(summary: Summary | None, form: str) -> str:
    return _NO_VALUE if summary is None else form.format(summary.median)


def _rate(cell: Cell) -> float:
    return cell.rate


def _flushes(cell: Cell) -> float | None:
    return cell.flushes_per_write


def _cpu(cell: Cell) -> float | None:
    return cell.cpu_per_write
