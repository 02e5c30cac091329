"""``zkfence docs``: the users' pages, which come with the package. Needs neither typer nor rich."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

HELP: Final = """\
Show a page of the documentation, or list the pages.

Pages are rendered on a terminal, and printed as Markdown when piped: zkfence docs locks | less
"""

_PACKAGE: Final = Path(__file__).parents[1]
_FOLDERS: Final = (_PACKAGE / "docs", _PACKAGE.with_name("docs"))  # of a wheel, and of a clone
_COMMENT: Final = re.compile(r"^<!--.*?-->\n+", re.MULTILINE | re.DOTALL)  # for the tests of the pages


def show(name: str | None = None) -> int:
    """Returns the exit status: 2 where there is no such page."""
    files = [path for folder in _FOLDERS for path in sorted(folder.glob("*.*"))]
    if _PACKAGE.with_name("receivers").is_dir():  # a wheel has the changelog among its pages
        files += _PACKAGE.parent.glob("CHANGELOG.md")
    pages = {path.stem.lower(): path for path in files if path.suffix in (".md", ".yml")}
    if name is None:
        for known, path in pages.items():
            title = path.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
            sys.stdout.write(f"{known:15} {title}\n")
        return 0
    page = pages.get(Path(name).stem.lower())  # as links have it too: security.md
    if page is None:
        sys.stderr.write(f"Unknown page {_printable(name)}. Available pages: {', '.join(pages)}\n")
        return 2
    text = _COMMENT.sub("", page.read_text(encoding="utf-8"))
    if not (sys.stdout.isatty() and page.suffix == ".md" and _lay_out(text)):
        sys.stdout.write(text)
    return 0


def _printable(name: str) -> str:
    """Quote a page name, but hide anything else, such as a misplaced store URL with its password."""
    return repr(name) if re.fullmatch(r"[\w./-]*", name) else "name"


def _lay_out(page: str) -> bool:
    try:
        from rich.console import Console
        from rich.markdown import Markdown
    except ModuleNotFoundError:
        return False
    Console().print(Markdown(page, hyperlinks=False))
    return True
