"""Check that the maintainer docs refer to existing paths and names, and that every package lists its modules."""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted((DOCS / "internals").glob("*.md"))
PACKAGES = {"zkfence": ROOT / "zkfence", "zkfence_receivers": ROOT / "receivers" / "zkfence_receivers"}
FOLDERS = {*PACKAGES, "receivers", "tests", "campaign", "benchmarks", "docs", "docker", "scripts"}


def code_in(text: str) -> list[str]:
    return re.findall(r"`([^`\n]+)`", text)


def resolve_path(path: str) -> Path:
    first, _, rest = path.partition("/")
    return PACKAGES.get(first, ROOT / first) / rest


def exists(name: str) -> bool:
    """Return whether a dotted name resolves. A name without a package prefix is looked up in both packages."""
    for prefix in ("",) if name.startswith("zkfence") else ("zkfence.", "zkfence_receivers."):
        try:
            resolve_name(prefix + name)
        except ImportError, AttributeError:
            continue
        return True
    return False


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_documented_paths_and_names_exist(page: Path) -> None:
    spans = code_in(page.read_text(encoding="utf-8"))
    paths = {span for span in spans if re.fullmatch(r"[\w./-]+", span) and span.partition("/")[0] in FOLDERS}
    names = {span for span in spans if re.fullmatch(r"(_\w+|words|zkfence\w*)(\.\w+)+", span) and not is_file(span)}

    assert [path for path in sorted(paths) if "/" in path and not resolve_path(path).exists()] == []
    assert [name for name in sorted(names) if not exists(name)] == []


def is_file(span: str) -> bool:
    return span.endswith((".py", ".lua", ".json", ".md"))


def test_every_package_lists_its_modules() -> None:
    missing = [
        str(module.relative_to(ROOT))
        for package in PACKAGES.values()
        for module in package.rglob("*.py")
        if module.stem != "__init__"
        and not re.search(
            rf"`{re.sub('_(async|base)$', '', module.stem) or module.stem}(_async|_base)?`",
            module.with_name("__init__.py").read_text(encoding="utf-8"),
        )
    ]
    assert missing == []


def test_modules_listed_in_packages_exist() -> None:
    for package in PACKAGES.values():
        for init in package.rglob("__init__.py"):
            for name in re.findall(r"`(_[a-z_]+)`", init.read_text(encoding="utf-8")):
                assert (init.parent / name).is_dir() or (init.parent / f"{name}.py").exists(), f"{init} names {name}"
