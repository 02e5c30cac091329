"""Print a summary table of the store crash tests at the end of the run."""

import pytest

from tests.kill_stores.tools.killing import HEADER, ROW


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [report for kind in ("passed", "failed") for report in terminalreporter.getreports(kind)]
    rows = [value for report in reports for name, value in report.user_properties if name == ROW]
    if rows:
        terminalreporter.section("killed stores")
        for line in (HEADER, *dict.fromkeys(rows)):
            terminalreporter.write_line(line)
