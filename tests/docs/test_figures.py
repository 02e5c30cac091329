"""The README repeats the medians of docs/internals/benchmarks.md exactly."""

import re

from tests.tools.pages import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
BENCHMARKS = (ROOT / "docs/internals/benchmarks.md").read_text(encoding="utf-8")
STORES = {
    "Redis": "redis",
    "PostgreSQL": "postgres",
    "MariaDB": "mariadb",
    "Files": "files",
    "SQLite": "sqlite",
    "S3": "s3",
}


def measured(row, *columns, separator="\N{EN DASH}"):
    """Return the range of the medians in these columns, over the whole jobs' rows that start with ``row``."""
    text = BENCHMARKS.split("\n## Whole jobs\n")[1].split("\n## ")[0]
    rows = [line.split("|")[1:] for line in text.splitlines() if re.match(rf"\| {row}", line)]
    cells = [cell for each in rows for column, cell in enumerate(each) if column in columns]
    # Ratios are either bold, or alone in their cell.
    medians = [found[1] for cell in cells if (found := re.match(r" \**(\d+\.\d+)(\*\*| +$)", cell))]
    return separator.join(dict.fromkeys([min(medians, key=float), max(medians, key=float)]))


def published(operation):
    """Return the figures in the README's row that starts with ``operation``, by the heading of their column."""
    [table] = [text for text in README.split("\n\n") if f"\n| {operation}" in text]
    headings, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    [row] = [row for row in rows if row[0].startswith(operation)]
    return {heading: cell for heading, cell in zip(headings, row, strict=True) if cell[:1].isdigit()}


def test_readme_summary_matches_benchmarks():
    rows = (
        r"`(redis|files|postgres|postgres-orders|mariadb|sqlite)`",
        r"`\w+-(sqlalchemy|django)",
        "`s3",
        "`FOR UPDATE`",
    )
    plain, orm, s3, for_update = (measured(row, 1, 2, 3, 4, separator=" to ") for row in rows)

    assert f"[{plain} times]" in README
    assert f"{orm}, and on S3, {s3}." in README
    assert f" is {for_update} times as fast" in README


def test_readme_store_figures_match_benchmarks():
    for operation, columns in (("Without latency", (1, 2)), ("With 1 ms", (3, 4))):
        figures = {name: measured(f"`{row}(-orders|-large)?`", *columns) for name, row in STORES.items()}
        assert published(operation) == figures
    orms = {name: measured(f"`{STORES[name]}-(sqlalchemy|django)", 1, 2, 3, 4) for name in ("PostgreSQL", "MariaDB")}
    assert published("Through an ORM") == orms
