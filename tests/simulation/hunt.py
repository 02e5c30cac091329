"""Search for a failing seed for each mutant and print a table: ``python -m tests.simulation.hunt``."""

import sys
from argparse import ArgumentParser

from .exhaust import fewest_deviations
from .mutants import MUTANTS
from .search import Failure, command, search


def first_failure(mutant: str, seeds: int) -> Failure | None:
    """Return the first failure that the mutant causes in ``range(seeds)``, or ``None``."""
    for found in search(range(seeds), mutant):
        if found.failures:
            return found.failures[0]
    return None


def main() -> int:
    parser = ArgumentParser("python -m tests.simulation.hunt", description=__doc__)
    parser.add_argument("--seeds", type=int, default=50_000, help="maximum number of seeds per mutant")
    parser.add_argument("--only", default="", help="mutants with this text in their names")
    arguments = parser.parse_args()
    alive = 0
    print("| mutant | found by seed | deviations | the rule that it breaks |\n|---|---|---|---|")
    for mutant in MUTANTS:
        if arguments.only not in mutant.name:
            continue
        failure = first_failure(mutant.name, arguments.seeds)
        fewest = fewest_deviations(mutant.name, 1)
        deviations = "more" if fewest is None else fewest
        if failure is None:
            alive += 1
            print(f"| {mutant.name} | **not found** | {deviations} | |", flush=True)
        else:
            print(f"| {mutant.name} | {failure.seed} | {deviations} | {failure.rule} |", flush=True)
            print(f"  {command(failure.seed, mutant.name)}", file=sys.stderr, flush=True)
    return 1 if alive else 0


if __name__ == "__main__":
    sys.exit(main())
