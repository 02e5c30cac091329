"""``zkfence docs``: shows the documentation that ships with the package. Needs neither typer nor rich."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).parents[1]
_DIRECTORIES: Final = (_PACKAGE / "docs", _PACKAGE.with_name("docs"))  # in a wheel, and in a checkout
_COMMENT: Final = re.compile(r"^<!--.*?-->\n+", re.MULTILINE | re.DOTALL)  # HTML comments hold test directives


def show(name: str | None = None) -> int:
    """Print a page, or list the pages. Return the exit status, which is 2 for an unknown page."""
    files = [path for directory in _DIRECTORIES for path in sorted(directory.glob("*.*"))]
    if _PACKAGE.with_name("receivers").is_dir():  # a checkout; wheels have the changelog in docs/
        files += _PACKAGE.parent.glob("CHANGELOG.md")
    pages = {path.stem.lower(): path for path in files if path.suffix in (".md", ".yml")}
    if name is None:
        for known, path in pages.items():
            title = path.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
            sys.stdout.write(f"{known:15} {title}\n")
        return 0
    page = pages.get(Path(name).stem.lower())  # also accept link targets, such as security.md
    if page is None:
        sys.stderr.write(f"Unknown page {_printable(name)}. Available pages: {', '.join(pages)}\n")
        return 2
    text = _COMMENT.sub("", page.read_text(encoding="utf-8"))
    if not (sys.stdout.isatty() and page.suffix == ".md" and _render_markdown(text)):
        sys.stdout.write(text)
    return 0


def _printable(name: str) -> str:
    """Return ``name`` for an error message. Hide it unless it looks like a page name, since it may hold a password."""
    return repr(name) if re.fullmatch(r"[\w./-]*", name) else "name"


def _render_markdown(page: str) -> bool:
    try:
        from rich.console import Console
        from rich.markdown import Markdown
    except ModuleNotFoundError:
        return False
    Console().print(Markdown(page, hyperlinks=False))
    return True
