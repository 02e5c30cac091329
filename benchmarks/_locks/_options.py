"""Command-line options of the lock benchmark."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from .._common._arguments import count, list_of, seconds
from ._contender import CONTENDERS, CURATOR, KAZOO, RAW, ZKFENCE, Contender
from ._row import IDLE, ROWS, Row
from ._servers import Setting

BUILD: Final = Path("build/bench-locks")
_LINK: Final = 40.0  # milliseconds


@dataclass(frozen=True, slots=True)
class Options:
    """Parsed options. If ``rounds`` or ``seconds`` is ``None``, the default depends on the server setting."""

    rounds: int | None
    seconds: float | None
    warm_up: float
    settings: Sequence[Setting]
    check: bool
    save: bool
    contenders: Sequence[Contender]
    rows: Sequence[Row]
    json: Path
    plot: Path

    def rounds_in(self, setting: Setting) -> int:
        """Return the number of rounds. Runs with simulated latency vary less and take longer, so they use fewer."""
        return self.rounds or (3 if setting.link else 5)

    def seconds_in(self, setting: Setting) -> float:
        return self.seconds or (1.5 if setting.link else 1.0)

    @classmethod
    def parse(cls, arguments: Sequence[str] | None) -> Options:
        """Parse the arguments. Exit with a usage message if they are invalid."""
        parser = _parser()
        args = parser.parse_args(arguments)
        if (args.check or args.save) and (args.only or args.servers or args.link or not args.fsync):
            parser.error("--check and --save cannot be combined with --only, --servers, --link or --no-fsync")
        if args.save and args.rows:
            parser.error("--save measures all rows")
        if args.check and IDLE in (args.rows or ()):
            parser.error(f"--check has no target for {IDLE.name}")
        servers, link = args.servers or [], args.link
        if not servers and not link:
            servers, link = ([1], None) if args.quick else ([] if args.check else [3], _LINK)
        settings = [Setting(number, args.fsync) for number in servers]
        if link:
            settings.append(Setting(1, fsync=False, link=link / 1000))
        return cls(
            rounds=args.rounds or (1 if args.quick else None),
            seconds=args.seconds or (0.3 if args.quick else None),
            warm_up=args.warm_up if args.warm_up is not None else (0.0 if args.quick else 4.0),
            settings=settings,
            check=args.check,
            save=args.save,
            contenders=args.only or ((ZKFENCE, KAZOO) if args.check else (ZKFENCE, KAZOO, CURATOR, RAW)),
            rows=args.rows or [row for row in ROWS if not (args.quick and row is IDLE)],
            json=args.json,
            plot=args.plot,
        )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.locks",
        description="Compare the locks of zkfence, kazoo and Curator in one run on dedicated local servers.",
    )
    add = parser.add_argument
    add("--rounds", type=count, metavar="N", help="rounds to take the median of (default: 5, or 3 with --link)")
    add("--seconds", type=seconds, metavar="S", help="seconds per contender and round (default: 1, or 1.5 with --link)")
    add("--warm-up", type=float, metavar="S", help="warm-up seconds per contender, in each of two rows (default: 4)")
    add("--servers", type=list_of(count), metavar="N,N", help="measure on ensembles of these sizes")
    add(
        "--link",
        type=seconds,
        metavar="MS",
        help="simulate this round-trip time (if neither option is given: --servers 3 --link 40)",
    )
    add("--only", type=list_of(_contender), metavar="NAMES", help=",".join(contender.name for contender in CONTENDERS))
    add("--rows", type=list_of(_row), metavar="NAMES", help=",".join(row.name for row in ROWS))
    add(
        "--fsync",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="enable fsync on the --servers ensembles (default: enabled)",
    )
    runs = parser.add_mutually_exclusive_group()
    for name, text in (
        ("--quick", "run 1 round of 0.3 s on 1 server, without warm-up"),
        ("--check", "fail if a row misses its target over the simulated link"),
        ("--save", "write the figures into the documentation"),
    ):
        runs.add_argument(name, action="store_true", help=text)
    add(
        "--json",
        type=Path,
        metavar="FILE",
        default=BUILD / "results.json",
        help="output file for results (default: %(default)s)",
    )
    add(
        "--plot",
        type=Path,
        metavar="FILE",
        default=BUILD / "plot.html",
        help="output file for the plot (default: %(default)s)",
    )
    return parser


def _contender(name: str) -> Contender:
    for contender in CONTENDERS:
        if contender.name == name:
            return contender
    raise argparse.ArgumentTypeError(f"unknown contender {name!r}")


def _row(name: str) -> Row:
    for row in ROWS:
        if row.name == name:
            return row
    raise argparse.ArgumentTypeError(f"unknown row {name!r}; choose from {','.join(row.name for row in ROWS)}")
