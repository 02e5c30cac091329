"""``X_async.py`` does for asyncio what ``X.py`` beside it does for threads, so that whoever knows one knows the other.

Both are parsed. Without types, docstrings and the words of asyncio, functions of one name have to be the same.
`DIFFERENT` lists those that cannot be, with the number of lines that differ: whoever changes that looks at both.
"""

from __future__ import annotations

import ast
import re
from difflib import unified_diff
from pathlib import Path
from typing import Any, Final

import pytest

ROOT: Final = Path(__file__).parents[1]
UNLIKE: Final = {
    "zkfence/_connect_async.py",  # calls the original in a thread
    "zkfence/_session/_driver_async.py",  # tasks are woken, cancelled and limited in another way than threads
}
TWINS: Final = sorted(
    {str(path.relative_to(ROOT)) for top in ("zkfence", "receivers") for path in (ROOT / top).rglob("*_async.py")}
    - UNLIKE
)

WORDS: Final = {  # of asyncio, and what they are without it
    r"\basync_orm_block\b": "orm_block",
    r"\b[Aa]sync(?=[A-Z_c])": "",
    r"\b__a(enter|exit)__": r"__\1__",
    r"\baclose\b": "close",
    r"\bredis\.asyncio\.": "redis.",
    r"\bturn_of\((.+?)\)": r"\1.turn",
}

DIFFERENT: Final[dict[str, dict[str, int]]] = {
    "receivers/zkfence_receivers/_postgres/_connections_async.py": {
        "BorrowedConnection.carry_out": 2,
        "BorrowedConnection.finish": 16,
        "OwnConnections.__init__": 1,
        "OwnConnections._close_idle": 3,
        "OwnConnections.give": 7,
        "OwnConnections.leave_to_parent": 2,
        "OwnConnections.take": 11,
        "SingleConnection.__init__": 2,
        "SingleConnection.renew": 2,
        "SingleConnection.take": 4,
        "connections_of": 3,
        "send": 12,
    },
    "receivers/zkfence_receivers/_receiver_async.py": {"Receiver._announce": 2},
    "receivers/zkfence_receivers/_redis/_connections_async.py": {
        "ClusterConnections._connections_to": 5,
        "ClusterConnections._find": 3,
        "ClusterConnections.masters": 1,
        "Connections.carry_out": 17,
    },
    "receivers/zkfence_receivers/_redis/_receiver_async.py": {"RedisReceiver.__init__": 4},
    "zkfence/_grant_async.py": {
        "Grant._start": 4,
        "Grant.lost": 16,
        "Grant.on_lost": 7,
    },
    "zkfence/_leadership_async.py": {"Leadership._stand_by": 11, "Term.__enter__": 2, "Term.__exit__": 7},
    "zkfence/_lock_async.py": {
        "_Lock.__enter__": 6,
        "_Lock.__exit__": 11,
        "_Lock._acquire": 9,
        "_Lock._leave": 16,
        "_Lock.acquire": 2,
        "ask": 5,
    },
    "zkfence/_lock_set_async.py": {
        "FencedLocks.__enter__": 2,
        "FencedLocks._acquire_within": 2,
        "FencedLocks.acquire": 2,
    },
}


class Bare(ast.NodeTransformer):
    """Takes out what does nothing, and what makes a coroutine of a function."""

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
    """The lines of each function and method of a module."""
    found = {}
    for node in Bare().visit(ast.parse(path.read_text())).body:
        prefix, functions = (f"{node.name}.", node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        for function in functions:
            if isinstance(function, ast.FunctionDef):
                text = ast.unparse(function)
                for word, plain in WORDS.items():
                    text = re.sub(word, plain, text)
                found[prefix + re.search(r"def (\w+)", text)[1]] = text.splitlines()  # type: ignore[index]
    return found


@pytest.mark.parametrize("twin", TWINS)
def test_a_module_and_its_twin_for_asyncio_do_the_same(twin: str) -> None:
    original = twin.replace("_async", "")
    ours, theirs = functions_of(ROOT / twin), functions_of(ROOT / original)
    listed = DIFFERENT.get(twin, {})
    counted = {}
    for name in ours.keys() & theirs.keys():
        lines = list(unified_diff(theirs[name], ours[name], original, twin, lineterm="", n=0))
        number = sum(line[0] in "+-" for line in lines[2:])
        if number != listed.get(name, 0):
            print(f"\n{name}: {number} lines differ, {listed.get(name, 0)} are listed", *lines, sep="\n")
        if number:
            counted[name] = number
    print(f'\n"{twin}":', counted)
    assert counted == listed, (
        f"change {original} and {twin} alike (above is what differs now); where that cannot be, list it in "
        f"{Path(__file__).name}"
    )
