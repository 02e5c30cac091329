"""Mutation testing: make sampled one-line changes to the source, and count how many of them `make test` detects.

It works on a copy of the tree. One run of the first tier records which tests execute each sampled line, also in child
processes. Each mutant then runs only those tests, until one fails. `make mutants` covers ``zkfence/_core`` instead.
"""

import argparse
import ast
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
_RECEIVERS: Final = "receivers/zkfence_receivers"
# The sample takes equally many mutants from each area.
_AREAS: Final = (
    ["zkfence/_locks/*.py"],
    ["zkfence/_session/*.py"],
    ["zkfence/_client/*.py"],
    [f"{_RECEIVERS}/_sql/**/*.py"],
    [
        f"{_RECEIVERS}/{name}.py"
        for name in ("*/_protocol", "_sqlite/_receiver", "_files/_receiver", "_object_store/_resource")
    ],
)
_SWAPS: Final[dict[type[ast.AST], type[ast.cmpop]]] = {
    ast.Lt: ast.GtE,
    ast.LtE: ast.Gt,
    ast.Gt: ast.LtE,
    ast.GtE: ast.Lt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
}
_FAILED: Final = re.compile(r"^(?:FAILED|ERROR) (.*?)(?: - .*)?$", re.MULTILINE)
_TEST_TIMEOUT: Final = 90  # seconds; a test that hangs has detected the mutant
# These tests compare or patch source text, so they fail for any edit of a line, even one that changes no behaviour.
_READ_SOURCE: Final = (
    "tests/test_twins.py",
    "tests/core/test_simulation.py::test_mutant_is_applied_and_reverted",
    "tests/core/test_small_worlds.py::test_exhaustive_search_finds_and_replays_minimal_run_for_mutant",
    "tests/core/test_small_worlds.py::test_checker_detects_store_that_ignores_lost_claim",
)

# Installed in the copy. Child processes inherit the name of the current test from the environment.
_PROBE: Final = """
import os
seen = set()
def hit(number):
    test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
    if test and (number, test) not in seen:
        seen.add((number, test))
        with open(f"{os.path.dirname(__file__)}/../hits-{number}", "a") as file:
            file.write(test + "\\n")
"""


@dataclass(frozen=True)
class Mutant:
    """Replaces ``node`` in the file at ``path``. ``probe`` is an expression that runs whenever ``node`` does."""

    path: str
    node: ast.stmt | ast.expr
    replacement: str
    probe: ast.expr

    def __str__(self) -> str:
        return f"{self.path}:{self.node.lineno}: {ast.unparse(self.node)}  ->  {self.replacement}"


def changes_to(node: ast.AST) -> Iterator[tuple[ast.stmt | ast.expr, str, ast.expr]]:
    """Yield the ways to break ``node``: omit a call, an assignment or a branch, or change an operator."""
    match node:
        case ast.Expr(ast.Call() | ast.Await() as call) if not ast.unparse(call).startswith("_log."):
            yield node, "pass", call
        case ast.Assign([ast.Attribute() | ast.Subscript()], value) | ast.AugAssign(value=value):
            yield node, "pass", value
        case ast.If(test) | ast.IfExp(test):
            yield test, "False", test
        case ast.Compare(left, [operator], right) if type(operator) in _SWAPS:
            yield node, ast.unparse(ast.Compare(left, [_SWAPS[type(operator)]()], right)), node
        case ast.BoolOp(operator, values):
            swapped = ast.Or() if isinstance(operator, ast.And) else ast.And()
            yield node, f"({ast.unparse(ast.BoolOp(swapped, values))})", node


def mutants_of(file: Path) -> Iterator[Mutant]:
    functions = [
        node
        for node in ast.walk(ast.parse(file.read_bytes()))
        # Most changes to a constructor merely leave an attribute undefined.
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name not in ("__init__", "__repr__")
    ]
    for node in dict.fromkeys(node for function in functions for node in ast.walk(function)):
        for changed, replacement, probe in changes_to(node):
            if changed.lineno == changed.end_lineno:
                yield Mutant(str(file.relative_to(ROOT)), changed, replacement, probe)


def sample(seed: int, count: int) -> list[Mutant]:
    """Rank mutants by a hash of their text, so that edits elsewhere do not change the sample."""
    repeats: Counter[str] = Counter()

    def rank(mutant: Mutant) -> bytes:
        text = f"{seed} {mutant.path} {ast.unparse(mutant.node)} {mutant.replacement}"
        repeats[text] += 1
        return hashlib.sha256(f"{text} {repeats[text]}".encode()).digest()

    ranked = []
    for patterns in _AREAS:
        files = sorted(file for pattern in patterns for file in ROOT.glob(pattern))
        mutants = sorted((mutant for file in files for mutant in mutants_of(file)), key=rank)
        ranked.append(list({(mutant.path, mutant.node.lineno): mutant for mutant in mutants}.values()))
    return [mutant for row in zip(*ranked, strict=False) for mutant in row][:count]


def rewrite(file: Path, node: ast.stmt | ast.expr, template: str) -> None:
    """Replace ``node`` with ``template``, in which ``…`` stands for the original text."""
    lines = file.read_bytes().splitlines(keepends=True)
    line = lines[node.lineno - 1]
    text = template.encode().replace("…".encode(), line[node.col_offset : node.end_col_offset])
    lines[node.lineno - 1] = line[: node.col_offset] + text + line[node.end_col_offset :]
    file.write_bytes(b"".join(lines))


def copy_tree(target: Path) -> Path:
    """Keeps the bytecode and the modification times, so that only changed files are compiled."""
    return shutil.copytree(ROOT, target, ignore=shutil.ignore_patterns(".*", "build", "dist"))


def run_pytest(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": f"{tree}:{tree}/receivers"}
    command = [sys.executable, "-m", "pytest", "--tier=first", f"--timeout={_TEST_TIMEOUT}", "-q", *arguments]
    command += [f"--deselect={test}" for test in _READ_SOURCE]
    return subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, check=False)


def find_covering_tests(mutants: list[Mutant], tree: Path) -> list[list[str]]:
    (tree / "receivers" / "_probe.py").write_text(_PROBE)
    for number, mutant in enumerate(mutants):
        rewrite(tree / mutant.path, mutant.probe, f"(__import__('_probe').hit({number}) or (…))")
        (tree / f"hits-{number}").touch()
    output = run_pytest(tree, "--numprocesses=4", "--dist=loadfile").stdout
    failed = set(_FAILED.findall(output))  # these would seem to detect every mutant
    print(output.splitlines()[-1], *(f"ignoring {test}, which fails without a mutant" for test in failed), sep="\n")
    hits = [(tree / f"hits-{number}").read_text().splitlines() for number in range(len(mutants))]
    return [sorted(set(tests) - failed) for tests in hits]


def first_failure(mutant: Mutant, tests: list[str], tree: Path) -> str | None:
    """Return the name of a test that detects ``mutant``, or None if it survives."""
    if not tests:
        return None
    rewrite(copy_tree(tree) / mutant.path, mutant.node, mutant.replacement)
    (tree / "selected").write_text("\n".join(tests))
    ran = run_pytest(tree, "--exitfirst", "--tb=no", "@selected")
    shutil.rmtree(tree)
    if ran.returncode == 0:
        return None
    if failed := _FAILED.search(ran.stdout):
        return failed[1]
    sys.exit(f"{mutant}: pytest exited with status {ran.returncode}, but no test failed\n{ran.stdout}{ran.stderr}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=40)
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER", help="rerun only these mutants of the sample")
    options = parser.parse_args()
    chosen = dict(enumerate(sample(options.seed, options.count), 1))
    numbers = options.only or list(chosen)
    mutants = [chosen[number] for number in numbers]
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(3) as pool:
        Path(directory).chmod(0o755)  # some tests run as another user
        covering = find_covering_tests(mutants, copy_tree(Path(directory, "probe")))
        failures = pool.map(first_failure, mutants, covering, [Path(directory, str(number)) for number in numbers])
        detected = 0
        for number, mutant, tests, failure in zip(numbers, mutants, covering, failures, strict=True):
            detected += failure is not None
            verdict = f"detected by {failure}" if failure else f"SURVIVED {len(tests)} tests"
            print(f"{number:3} {mutant}\n      {verdict}", flush=True)
    print(f"seed {options.seed}: {detected} of {len(mutants)} mutants detected")


if __name__ == "__main__":
    main()
