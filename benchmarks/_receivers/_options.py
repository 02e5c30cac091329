"""Command-line options of the receiver benchmark."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .._common._arguments import count, list_of, seconds
from ._pair import FOLDER, Pair
from ._pairs import PAIRS, pair_of
from ._row import SHAPES, SIZES, Row, rows


@dataclass(frozen=True, slots=True)
class Options:
    """Parsed options. ``seconds`` is the duration of one measurement."""

    rounds: int
    seconds: float
    pairs: Sequence[Pair]
    rows: Sequence[Row]
    json: Path

    @classmethod
    def parse(cls, arguments: Sequence[str] | None) -> Options:
        """Parse the arguments. Exit with a usage message if they are invalid."""
        args = _parser().parse_args(arguments)
        wanted = rows(tuple(args.sizes or (SIZES[:1] if args.quick else SIZES)))
        if args.clients or args.quick:
            wanted = tuple(row for row in wanted if row.clients in (args.clients or [1]))
        return cls(
            rounds=args.rounds or (1 if args.quick else 5),
            seconds=args.seconds or (0.3 if args.quick else 1.0),
            pairs=args.only or PAIRS,
            rows=wanted,
            json=args.json,
        )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.receivers",
        description="Compare fenced writes with plain writes of the same durability in one run.",
    )
    add = parser.add_argument
    add("--rounds", type=count, metavar="N", help="rounds to take the median of (default: 5)")
    add("--seconds", type=seconds, metavar="S", help="seconds per side and round (default: 1)")
    add("--only", type=list_of(_pair), metavar="NAMES", help=",".join(pair.name for pair in PAIRS))
    sizes = ",".join(map(str, SIZES))
    add("--sizes", type=list_of(_size), metavar="N,N", help=f"payload sizes in bytes, at least 8 (default: {sizes})")
    clients = ",".join(sorted({str(clients) for clients, _ in SHAPES}))
    add(
        "--clients",
        type=list_of(count),
        metavar="N,N",
        help=f"run only rows with these client counts (default: {clients})",
    )
    add("--quick", action="store_true", help="run 1 round of 0.3 s with 1 client and 100 bytes")
    add(
        "--json",
        type=Path,
        metavar="FILE",
        default=FOLDER / "results.json",
        help="output file for results (default: %(default)s)",
    )
    return parser


def _pair(name: str) -> Pair:
    try:
        return pair_of(name)
    except KeyError:
        raise argparse.ArgumentTypeError(f"unknown pair {name!r}") from None


def _size(text: str) -> int:
    value = int(text)
    if value < 8:
        raise argparse.ArgumentTypeError("must be at least 8, because each payload starts with a counter")
    return value
