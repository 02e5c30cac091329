"""Console tables of the campaign results."""

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from ._metrics import Metrics
from ._results import Results, count_of

_NO_VALUE = "–"
_MAX_SHOWN = 3  # violations printed per program; results.json lists all


def print_tables(results: Results, console: Console) -> None:
    for name, value in results.run_info.facts.items():
        console.print(f"[bold]{name}[/bold]: {escape(value)}", highlight=False)
    console.print(_faults(results.metrics))
    console.print(_latencies(results.metrics))
    if results.programs:
        console.print(_programs(results))
    console.print(_totals(results))
    for name, each in results.programs.items():
        for violation in each.violations[:_MAX_SHOWN]:
            console.print(f"[red]{name}:[/red] {escape(violation)}", highlight=False)
    for complaint in results.run_info.complaints:
        console.print(f"[red]violation:[/red] {escape(complaint)}", highlight=False)


def _faults(metrics: Metrics) -> Table:
    table = Table(
        title=f"{count_of(metrics.faults, 'fault')} of {count_of(len(metrics.recoveries), 'kind')}",
        title_justify="left",
    )
    table.add_column("fault", no_wrap=True)
    for heading in ("number", "recovery in s:\nmedian", "\nworst"):
        table.add_column(heading, justify="right")
    for name, each in metrics.recoveries.items():
        table.add_row(escape(name), str(each.faults), in_seconds(each.median), in_seconds(each.worst))
    return table


def in_seconds(value: float | None) -> str:
    return _NO_VALUE if value is None else f"{value:.2f}"


def _latencies(metrics: Metrics) -> Table:
    table = Table("store", title_justify="left")
    for heading in ("acknowledged\nrequests", "latency in ms:\nmedian", "\n99 %"):
        table.add_column(heading, justify="right")
    for store, each in metrics.latencies.items():
        table.add_row(escape(store), f"{each.requests:,}", in_milliseconds(each.median), in_milliseconds(each.p99))
    return table


def in_milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:,.1f}"


def _programs(results: Results) -> Table:
    table = Table("program")
    for heading in ("acknowledged", "rejected", "unknown", "overtaken", "violations"):
        table.add_column(heading, justify="right")
    table.add_column("errors")
    for name, each in results.programs.items():
        counts = each.acknowledged, each.rejected, each.unknown, each.overtaken, len(each.violations)
        errors = ", ".join(f"{error}: {count:,}" for error, count in each.errors.items())
        table.add_row(name, *(f"{count:,}" for count in counts), escape(errors))
    return table


def _totals(results: Results) -> Table:
    table = Table(show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for _, title, value in results.totals:
        table.add_row(title, f"{value:,}")
    table.add_row("violations", f"{results.violation_count:,}", style="bold")
    return table
