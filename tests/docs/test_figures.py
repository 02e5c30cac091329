"""The README repeats the medians of docs/internals/benchmarks.md exactly."""

import re

from tests.tools.pages import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
BENCHMARKS = (ROOT / "docs/internals/benchmarks.md").read_text(encoding="utf-8")
STORES = {
    "Redis": "redis",
    "PostgreSQL": "postgres",
    "MariaDB": "(mariadb|mysql)",
    "files": "files?",
    "SQLite": "sqlite",
}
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
    return ", ".join(f"{name} {measured(section, f'`{row}{suffix}`', *columns)}" for name, row in STORES.items())


def figures():
    yield f"[{measured('Whole jobs', JOB, 1, 2, 3, 4, separator=' to ')} times]"
    yield f" is {measured('Whole jobs', '`FOR UPDATE`', 1, 2, 3, 4, separator=' to ')} times as fast"
    yield f"release | {per_store('Whole jobs', '(-orders)?', 1, 2)} |"
    yield f"every server | {per_store('Whole jobs', '(-orders)?', 3, 4)} |"
    local = measured("Locks", ".*(lock object|shared names)", 1)
    remote = measured("Locks", ".*(lock object|names)", 2)
    yield f"| {local} locally ({measured('Locks', '1 process, new names', 1)} for new names), {remote} over"
    yield f"100 bytes | {per_store('Receivers', '', 1)}, S3 {measured('Receivers', '`s3`', 1)} |"
    protected = (measured("Receivers", row, column) for column in (1, 2) for row in ("PostgreSQL", "MariaDB"))
    yield "One row: PostgreSQL {}, MariaDB {}. 10,000 rows: {} and {} |".format(*protected)
    streams = (measured("Streams and datasets", f"{row} . {size} GiB", 2) for row in ("Files", "S3") for size in (1, 6))
    yield "1 GiB and 6 GiB: files {} and {}, S3 {} and {},".format(*streams)


def test_readme_figures_match_benchmarks():
    assert [text for text in figures() if text not in README] == []
