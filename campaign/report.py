"""Report a campaign's results as tables, results.json and a page with plots.

``python -m campaign.report FOLDER`` regenerates the report from a saved run.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rich.console import Console

from zkfence.cli._verify import show_violations
from zkfence.verify import HistoryError, Nodes, check, read_history

from ._html import save_page
from ._metrics import Metrics
from ._options import FOLDER
from ._programs._oracle import audit
from ._programs._tally import Tally
from ._restore import LOST
from ._results import Results, RunInfo
from ._tables import print_tables

EXIT_VIOLATION: Final = 1
EXIT_INCONCLUSIVE: Final = 3
_DEFAULT_WIDTH: Final = 120  # columns, when stdout is not a terminal


def create_console() -> Console:
    return Console(width=None if sys.stdout.isatty() else _DEFAULT_WIDTH)


def report(folder: Path, console: Console) -> int:
    """Verify a saved run, print the results and write the report files.

    Return the exit status: 0 on success, 1 if a violation was found, 3 if the run was inconclusive or interrupted.
    """
    run_info = RunInfo.load(folder)
    history = read_history(folder / "history")
    if not history.operations:
        raise HistoryError(f"the history in {folder} is empty")
    servers = sorted(folder.glob("node-*"))  # empty if the campaign was interrupted
    checked = check(history, Nodes.read(*servers) if servers else None)
    for lost in folder.glob(LOST):  # each directory has the transaction logs from before one restore
        earlier_violations = check(history, Nodes.read(*sorted(lost.iterdir()))).violations
        checked.violations.extend(each for each in earlier_violations if each not in checked.violations)
    results = Results(run_info, Metrics.of(history.operations, checked), audit(folder), Tally.load(folder))
    show_violations(checked, results.metrics.violations, console)
    print_tables(results, console)
    results.save(folder)
    page = save_page(folder, results, history.operations, checked)
    console.print(
        f"{results.verdict}\nplots: {page}\nhistory, logs and results: {folder}", highlight=False, markup=False
    )
    if results.violation_count:
        return EXIT_VIOLATION
    return EXIT_INCONCLUSIVE if results.void else 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m campaign.report", description="Regenerate the report of a saved campaign run."
    )
    parser.add_argument(
        "folder", type=Path, nargs="?", default=FOLDER, help="the campaign's output directory (default: %(default)s)"
    )
    try:
        return report(parser.parse_args(arguments).folder, create_console())
    except (HistoryError, OSError) as error:
        parser.error(str(error))


if __name__ == "__main__":
    sys.exit(main())
