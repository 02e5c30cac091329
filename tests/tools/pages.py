"""Lists of the documentation pages, and a parser for their code blocks."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
INTERNALS = sorted(ROOT.glob("docs/internals/*.md"))
FOR_MAINTAINERS = [ROOT / "CONTRIBUTING.md", *INTERNALS]
FOR_USERS = [
    *(ROOT / folder / "README.md" for folder in (".", "docker", "examples")),
    *sorted({*ROOT.glob("docs/*/*.md")} - {*INTERNALS}),
]

_BLOCK = re.compile(
    r"(?:^<!-- (?P<note>[^>]*) -->\n)?^```(?P<language>\w*)\n(?P<code>.*?)^```$", re.DOTALL | re.MULTILINE
)


def page_path(name: str) -> Path:
    """Return the page with this file name, which is unique across the manual's directories."""
    [path] = ROOT.glob(f"docs/*/{name}")
    return path


@dataclass(frozen=True, slots=True)
class Block:
    page: Path
    line: int  # line number of the first line of code
    language: str
    note: str  # text of the HTML comment before the block
    code: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


def blocks(page: Path) -> Iterator[Block]:
    text = page.read_text(encoding="utf-8")
    found = list(_BLOCK.finditer(text))
    assert text.count("```") == 2 * len(found), f"{page}: a block of code is indented, or does not end"
    for match in found:
        line = text.count("\n", 0, match.start("code")) + 1
        yield Block(page, line, match["language"], match["note"] or "", match["code"])
