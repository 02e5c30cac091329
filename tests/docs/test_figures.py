"""The README repeats the medians of docs/internals/benchmarks.md exactly."""

import re

from tests.tools.pages import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
BENCHMARKS = (ROOT / "docs/internals/benchmarks.md").read_text(encoding="utf-8")


def measured(row):
    """Return the range of the medians in the whole jobs' rows that start with ``row``."""
    text = BENCHMARKS.split("\n## Whole jobs\n")[1].split("\n## ")[0]
    rows = [line.split("|")[1:] for line in text.splitlines() if re.match(rf"\| {row}", line)]
    cells = [cell for each in rows for cell in each[1:]]
    # Ratios are either bold, or alone in their cell.
    medians = [found[1] for cell in cells if (found := re.match(r" \**(\d+\.\d+)(\*\*| +$)", cell))]
    return " to ".join(dict.fromkeys([min(medians, key=float), max(medians, key=float)]))


def test_readme_summary_matches_benchmarks():
    rows = (
        r"`(redis|files|postgres|postgres-value|postgres-orders|mariadb|mariadb-value|sqlite)` ",
        r"`(\w+-(sqlalchemy|django)|.+, on MySQL)",
        "`gateway`",
        "`s3",
        "`FOR UPDATE`",
    )
    plain, orm, gateway, s3, for_update = (measured(row) for row in rows)

    assert f" {plain} times the rate" in README
    assert f"{orm} through an ORM or on Oracle's MySQL, {gateway} through the gateway, and {s3} on S3." in README
    assert f" is {for_update} times as fast" in README
