"""Console table of the receiver benchmark results."""

from __future__ import annotations

from collections.abc import Iterator

from rich.table import Table

from .._common._spread import Spread
from ._cell import Cell
from ._pair import Side
from ._results import Quantity, Results, Series
from ._target import target_of

_NOTHING = "–"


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
        *(_of(series.spread(side, _rate), "{:,.0f}") for side in Side),
        _both(series, _flushes, 1.0, "{:.1f}"),
        _both(series, _cpu, 1e6, "{:,.0f}"),
        _of(ratio, "{:.2f}"),
        f"{ratio.least:.2f} – {ratio.most:.2f}" if ratio else _NOTHING,
        f"≥ {target:g}" if target else "",
        "" if target is None or ratio is None else "[green]yes" if ratio.median >= target else "[red]no",
    )


def _both(series: Series, quantity: Quantity, unit: float, form: str) -> str:
    spreads = (series.spread(side, quantity) for side in Side)
    return " / ".join(_NOTHING if spread is None else form.format(spread.median * unit) for spread in spreads)


def _of(spread: Spread | None, form: str) -> str:
    return _NOTHING if spread is None else form.format(spread.median)


def _rate(cell: Cell) -> float:
    return cell.rate


def _flushes(cell: Cell) -> float | None:
    return cell.flushes_per_write


def _cpu(cell: Cell) -> float | None:
    return cell.cpu_per_write
