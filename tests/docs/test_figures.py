"""The README repeats the medians of docs/internals/benchmarks.md exactly."""

import re

from tests.tools.pages import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
BENCHMARKS = (ROOT / "docs/internals/benchmarks.md").read_text(encoding="utf-8")
STORES = {
    "Redis": "redis",
    "PostgreSQL": "postgres",
    "MariaDB": "(mariadb|mysql)",
    "Files": "files?",
    "SQLite": "sqlite",
}
OTHER = "Other whole jobs"
JOB = r"`[a-z-]+` "


def measured(section, row, *columns, separator="\N{EN DASH}"):
    """Return the range of the medians in these columns, over the section's rows that start with ``row``."""
    text = BENCHMARKS.split(f"\n## {section}\n")[1].split("\n## ")[0]
    rows = [line.split("|")[1:] for line in text.splitlines() if re.match(rf"\| {row}", line)]
    cells = [cell for each in rows for column, cell in enumerate(each) if column in columns]
    # Ratios are either bold, or alone in their cell.
    medians = [found[1] for cell in cells if (found := re.match(r" \**(\d+\.\d+)(\*\*| +$)", cell))]
    return separator.join(dict.fromkeys([min(medians, key=float), max(medians, key=float)]))


def per_store(section, suffix, *columns):
    return {name: measured(section, f"`{row}{suffix}`", *columns) for name, row in STORES.items()}


def published(operation):
    """Return the figures in the README's row that starts with ``operation``, by the heading of their column."""
    [table] = [text for text in README.split("\n\n") if f"\n| {operation}" in text]
    headings, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    [row] = [row for row in rows if row[0].startswith(operation)]
    return {heading: cell for heading, cell in zip(headings, row, strict=True) if cell[:1].isdigit()}


def test_readme_summary_matches_benchmarks():
    assert f"[{measured('Whole jobs', JOB, 1, 2, 3, 4, separator=' to ')} times]" in README
    assert f" is {measured('Whole jobs', '`FOR UPDATE`', 1, 2, 3, 4, separator=' to ')} times as fast" in README
    orm, s3 = (measured(OTHER, row, 1, 2, separator=" to ") for row in (r"`\w+-(sqlalchemy|django)", "`s3"))
    assert f"{orm}, and on S3, {s3}." in README


def test_readme_store_figures_match_benchmarks():
    for column, operation in enumerate(("A whole job:", "A whole job, with 1 ms"), start=1):
        s3 = {"S3": measured(OTHER, "`s3", column)}
        assert published(operation) == per_store("Whole jobs", "(-orders)?", 2 * column - 1, 2 * column) | s3
    orms = {name: measured(OTHER, f"`{STORES[name]}-(sqlalchemy|django)", 1, 2) for name in ("PostgreSQL", "MariaDB")}
    assert published("A whole job through an ORM") == orms
    assert published("`write()`") == per_store("Receivers", "", 1) | {"S3": measured("Receivers", "`s3`", 1)}
    for column, rows in enumerate(("one row", "10,000 rows"), start=1):
        protected = {store: measured("Receivers", store, column) for store in ("PostgreSQL", "MariaDB")}
        assert published(f"Update {rows}") == protected
    for size in ("1 GiB", "6 GiB"):
        streams = {store: measured("Streams and datasets", f"{store} . {size}", 2) for store in ("Files", "S3")}
        assert published(f"Stream {size}") == streams


def test_readme_lock_figures_match_benchmarks():
    assert f"| Locally | {measured('Locks', '.*(lock object|shared names)', 1)} |" in README
    assert f"new name each time | {measured('Locks', '1 process, new names', 1)} |" in README
    assert f"40 ms link | {measured('Locks', '.*(lock object|names)', 2)} |" in README
