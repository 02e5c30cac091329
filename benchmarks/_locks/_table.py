"""Markdown rendering of the results, for both the terminal and the documentation."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import fill

from ._contender import CURATOR, KAZOO, ZKFENCE, Contender
from ._results import Results
from ._row import IDLE, Row


def report(measured: Sequence[Results], facts: Mapping[str, str]) -> str:
    parts = [fill("; ".join(f"{name}: {value}" for name, value in facts.items()) + ".", 120, break_on_hyphens=False)]
    if measured and {ZKFENCE, KAZOO} <= set(measured[0].contenders):
        parts.append(headline(measured))
    for results in measured:
        parts += _details(results)
    return "\n\n".join(parts)


def headline(measured: Sequence[Results]) -> str:
    """Return a table of zkfence's rate relative to kazoo and Curator."""
    columns = [
        (results, baseline) for baseline in (KAZOO, CURATOR) for results in measured if baseline in results.contenders
    ]
    return _table(
        [
            "zkfence's rate as a multiple of",
            *(f"{baseline.title}, {results.setting.title}" for results, baseline in columns),
        ],
        (
            [row.title, *(_ratio(results, row, baseline) for results, baseline in columns)]
            for row in measured[0].rate_rows
        ),
    )


def _details(results: Results) -> Iterator[str]:
    unit = "Round trips per cycle" if results.setting.link else "Cycles per second"
    yield f"**{results.setting.title}.** {unit}, and in parentheses p50 / p99 of an acquire in ms:"
    yield _table(
        ["", *(each.title for each in results.contenders), "zkfence / kazoo (min – max)", "target"],
        (
            [
                row.title,
                *(_figures(results, row, each) for each in results.contenders),
                _ratio(results, row, KAZOO, with_range=True),
                f"{row.target:g}",
            ]
            for row in results.rate_rows
        ),
    )
    if IDLE in results.rows:
        slowest = ((each.title, results.series[IDLE, each].wait(100)) for each in results.contenders)
        listed = ", ".join(f"{title} {_ms(wait)} ms" for title, wait in slowest if wait is not None)
        yield f"Slowest acquire of a {IDLE.title}: {listed or 'not measured'}."


def _figures(results: Results, row: Row, contender: Contender) -> str:
    series, link = results.series[row, contender], results.setting.link
    if series.rate is None:
        return "–"
    speed = f"{row.lanes / series.rate.median / link:.1f}" if link else f"{series.rate.median:,.0f}"
    return f"{speed} ({_ms(series.wait(50))} / {_ms(series.wait(99))})"


def _ratio(results: Results, row: Row, baseline: Contender, *, with_range: bool = False) -> str:
    ratio = results.ratio(row, ZKFENCE, baseline)
    if ratio is None:
        return "–"
    return f"{ratio.median:.2f}" + (f" ({ratio.minimum:.2f} – {ratio.maximum:.2f})" if with_range else "")


def _ms(seconds: float | None) -> str:
    return "–" if seconds is None else f"{seconds * 1000:,.1f}"


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, *rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths, strict=True))} |" for line in lines)
