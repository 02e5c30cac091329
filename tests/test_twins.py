"""Check that each ``X_async.py`` matches its blocking counterpart ``X.py``.

Functions with the same name are compared without types, docstrings and async syntax. ``twins.diff`` records the
intended differences. To change one, run ``python -m tests.test_twins`` and review the change to that file.
"""

import ast
import re
from difflib import unified_diff
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[1]
EXCLUDED: Final = {
    "zkfence/_connect_async.py",  # calls the blocking version in a thread
    "zkfence/_session/_driver_async.py",  # tasks differ from threads in wake-up, cancellation and timeouts
}
TWINS: Final = sorted(
    {str(path.relative_to(ROOT)) for top in ("zkfence", "receivers") for path in (ROOT / top).rglob("*_async.py")}
    - EXCLUDED
)

ASYNC_NAMES: Final = {  # patterns of async names and their blocking equivalents
    r"\basync_(orm_block|run|slot|turn)\b": r"\1",
    r"\b[Aa]sync(?=[A-Z_c])": "",
    r"\b__a(enter|exit)__": r"__\1__",
    r"\baclose\b": "close",
    r"\basyncio\.sleep\b": "time.sleep",
    r"\bredis\.asyncio\.": "redis.",
    r"\bturn_of\((.+?)\)": r"\1.turn",
}

RECORDED: Final = Path(__file__).with_name("twins.diff")


class Normalizer(ast.NodeTransformer):
    """Strips docstrings, type annotations, casts and async syntax from an AST."""

    def visit(self, node: ast.AST) -> Any:
        self.generic_visit(node)
        match node:
            case ast.Expr(ast.Constant(str())):
                return None
            case ast.arg():
                return ast.arg(node.arg)
            case ast.AnnAssign():
                return ast.Assign([node.target], node.value, lineno=0) if node.value else None
            case ast.Await() | ast.Call(func=ast.Name("cast")):
                return node.value if isinstance(node, ast.Await) else node.args[1]
            case ast.AsyncWith():
                return ast.With(node.items, node.body, lineno=0)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                return ast.FunctionDef(node.name, node.args, node.body, node.decorator_list, lineno=0)
        return node


def functions_of(path: Path) -> dict[str, list[str]]:
    """Return the normalized source lines of each function and method in a module."""
    found = {}
    for node in Normalizer().visit(ast.parse(path.read_text())).body:
        prefix, functions = (f"{node.name}.", node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        for function in functions:
            if isinstance(function, ast.FunctionDef):
                text = ast.unparse(function).replace('"', "'")  # quotes in f-strings vary by Python version
                for word, plain in ASYNC_NAMES.items():
                    text = re.sub(word, plain, text)
                found[prefix + re.search(r"def (\w+)", text)[1]] = text.splitlines()  # type: ignore[index]
    return found


def differences() -> str:
    lines = []
    for twin in TWINS:
        blocking, awaiting = functions_of(ROOT / twin.replace("_async", "")), functions_of(ROOT / twin)
        for name in sorted(blocking.keys() & awaiting.keys()):
            # One line of context detects a moved statement. Line numbers would change with unrelated edits.
            for line in list(unified_diff(blocking[name], awaiting[name], lineterm="", n=1))[2:]:
                lines.append(f"@@ {twin}: {name}" if line.startswith("@@") else line.rstrip())
    return "\n".join(lines) + "\n"


def test_async_modules_differ_only_as_recorded() -> None:
    assert differences() == RECORDED.read_text(encoding="utf-8"), (
        "make the same change in both twins, or record an intended difference with `python -m tests.test_twins`"
    )


if __name__ == "__main__":
    RECORDED.write_text(differences(), encoding="utf-8")
