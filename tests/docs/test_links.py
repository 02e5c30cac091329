"""Check that every page and section that a link, a message, a docstring or an alert names exists."""

import ast
import re
from collections import Counter
from pathlib import Path

import pytest

from ..tools.pages import FOR_MAINTAINERS, FOR_USERS, ROOT, page_path

MANUAL = {page.stem: page for page in FOR_USERS if page.name != "README.md"}
MANUAL |= {"alerts": page_path("alerts.yml"), "changelog": ROOT / "CHANGELOG.md"}
PAGES = [*FOR_USERS, *FOR_MAINTAINERS, ROOT / "CHANGELOG.md", ROOT / "SECURITY.md", ROOT / "tests" / "README.md"]
SOURCES = [path for top in ("zkfence", "receivers", "examples") for path in sorted((ROOT / top).rglob("*.py"))]


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def headings(page: Path) -> list[str]:
    return re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)


def anchors(page: Path) -> set[str]:
    slugs = Counter(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings(page))
    return {f"{slug}-{repeat}" if repeat else slug for slug, count in slugs.items() for repeat in range(count)}


def texts(source: Path) -> list[str]:
    """Return a file's text, or a module's strings, in which the parser has joined those that span several lines."""
    text = source.read_text(encoding="utf-8")
    if source.suffix != ".py":
        return [text]
    nodes = ast.walk(ast.parse(text)) if "docs" in text else ()
    return [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]


def test_page_names_are_unique() -> None:
    names = Counter(path.stem for path in ROOT.glob("docs/*/*.md"))

    assert [name for name, count in names.items() if count > 1] == []


def test_runbooks_have_the_fixed_form_and_are_listed_in_an_overview() -> None:
    form = ["When to use this", "Before you start", "Steps", "Check the result"]
    overviews = prose(MANUAL["backups"]) + prose(MANUAL["maintenance"])
    for page in ROOT.glob("docs/runbooks/*.md"):
        assert re.findall(r"^## (.+)$", prose(page), re.MULTILINE)[:4] == form, page
        assert f"(../runbooks/{page.name})" in overviews


def test_pages_and_sections_named_in_messages_exist() -> None:
    sources = [*SOURCES, *ROOT.glob("receivers/**/*.lua"), page_path("alerts.yml")]
    named = {
        (page, section)
        for source in sources
        for text in texts(source)
        for section, page in re.findall(r'(?:"([^"]+)" in `*)?zkfence docs ([a-z][a-z0-9-]*)', " ".join(text.split()))
    }

    assert ("repair", "") in named
    assert [page for page, _ in named if page not in MANUAL] == []
    assert [(page, section) for page, section in named if section and section not in headings(MANUAL[page])] == []


def test_paths_named_in_the_source_exist() -> None:
    named = {path for source in SOURCES for path in re.findall(r"\bdocs/[\w/-]+\.md", source.read_text("utf-8"))}

    assert named
    assert [path for path in named if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_existing_sections(page: Path) -> None:
    broken = []
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", prose(page)):
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")

    assert broken == []
