"""Benchmark of fenced writes against plain writes of equal durability: ``python -m benchmarks.receivers``.

See docs/internals/benchmarks.md for the method and the output format.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.markup import escape
from rich.progress import Progress, TextColumn, TimeElapsedColumn

from ._common import _machine
from ._receivers._flush_counter import FlushCounter
from ._receivers._options import Options
from ._receivers._pair import FOLDER
from ._receivers._results import Results
from ._receivers._run import Plan, run
from ._receivers._table import failures, ratios

_INTERRUPTED: Final = 130
_DEFAULT_WIDTH: Final = 200  # columns, when stdout is not a terminal


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return 1 if a measurement failed, or 130 after Ctrl-C, which prints partial results."""
    options = Options.parse(arguments)
    console, progress_console = Console(width=None if sys.stdout.isatty() else _DEFAULT_WIDTH), Console(stderr=True)
    pairs = []
    for pair in options.pairs:
        if missing := pair.missing():
            progress_console.print(f"skipped: {pair.title}: {missing}", highlight=False)
        else:
            pairs.append(pair)
    logs = FOLDER / "logs"
    logs.mkdir(parents=True, exist_ok=True)
    facts = {**_machine.describe(), "measured": f"{options.rounds} rounds of {options.seconds:g} s"}
    servers = Path(tempfile.gettempdir())
    facts["servers' folders"] = str(servers)
    results = Results.empty(pairs, options.rows)
    columns = (TextColumn("{task.description}"), TimeElapsedColumn())
    interrupted = False
    with Progress(
        *columns, console=progress_console, transient=True, disable=not progress_console.is_terminal
    ) as progress:
        task = progress.add_task("")
        plan = Plan(options.rounds, options.seconds, logs)
        try:
            run(plan, results, FlushCounter(FOLDER, servers), lambda what: progress.update(task, description=what))
        except KeyboardInterrupt:
            interrupted = True
            facts["measured"] += ", INTERRUPTED"
    for name, value in facts.items():
        console.print(f"[bold]{name}[/bold]: {escape(value)}", highlight=False)
    console.print(ratios(results))
    failed = list(failures(results))
    for failure in failed:
        console.print(f"[red]failed:[/red] {escape(failure)}", highlight=False)
    _save(options.json, results, facts)
    console.print(f"results: {options.json}", highlight=False)
    return _INTERRUPTED if interrupted else int(bool(failed))


def _save(path: Path, results: Results, facts: dict[str, str]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    document = {"facts": facts, "results": results.to_json()}
    path.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())
