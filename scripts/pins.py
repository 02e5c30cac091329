"""Print the entries of constraints.txt that some dependency groups need, with their hashes: pins.py GROUP...

The project's own dependencies and extras are always included. The "via" comments tell which package needs which.
"""

import re
import sys
from pathlib import Path


def main(groups: list[str]) -> None:
    text = (Path(__file__).parents[1] / "constraints.txt").read_text(encoding="utf-8")
    entries = re.findall(r"^(([a-z0-9-]+)==.*\n(?: +--hash.*\n)+)((?: +#.*\n)+)", text, re.MULTILINE)
    dependents = [(name, set(re.findall(r"# +(?:via )?(.+)", comments))) for _, name, comments in entries]
    needed = {"zkfence (pyproject.toml)", *(f"zkfence (pyproject.toml:{group})" for group in groups)}
    while added := {name for name, users in dependents if users & needed} - needed:
        needed |= added
    sys.stdout.writelines(pin for pin, name, _ in entries if name in needed)


if __name__ == "__main__":
    main(sys.argv[1:])
