"""Command-line options of the campaign."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks._common._arguments import count, list_of, seconds

from ._environment import STORES
from ._faults import LANES, Fault, name_of
from ._programs import PROGRAMS
from ._workers import ROOT, packages_of

FOLDER: Final = Path("build/campaign")
_KINDS: Final = {name_of(fault).replace(" ", "-"): fault for lane in LANES.values() for fault in lane.faults}


@dataclass(frozen=True, slots=True)
class Options:
    """Parsed options.

    If ``once`` is true, the campaign stops after injecting each fault once. ``folder`` is the output directory.
    """

    minutes: float
    workers: int
    seed: str
    stores: Sequence[str]
    programs: Sequence[str]
    drop_triggers: bool
    library: Path
    mix: Path | None
    faults: Sequence[Fault]
    once: bool
    folder: Path

    @classmethod
    def parse(cls, arguments: Sequence[str] | None) -> Options:
        """Parse the arguments. Exit with a usage message if they are invalid."""
        parser = _parser()
        args = parser.parse_args(arguments)
        possible = [name for name, store in PROGRAMS.items() if store is None or store in args.stores]
        if args.programs is None:
            # Only this fault tests a program's fencing. Without it, the run would be inconclusive.
            args.programs = possible if _KINDS["overtaken-programs"] in args.faults else []
        for name in args.programs:
            if name not in possible:
                parser.error(f"the program {name} needs {PROGRAMS[name]} in --stores")
        return cls(**vars(args))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m campaign",
        description="Run workers on real locks and stores, inject faults and check the recorded history.",
    )
    add = parser.add_argument
    add("--minutes", type=seconds, default=10.0, metavar="N", help="minutes of fault injection (default: %(default)g)")
    add("--workers", type=count, default=12, metavar="N", help="number of worker processes (default: %(default)s)")
    add(
        "--seed", default="1", help="random seed; fixes the order of faults but not their timing (default: %(default)s)"
    )
    add("--stores", type=list_of(_store), default=STORES, metavar="NAMES", help=",".join(map(_dashed, STORES)))
    add(
        "--programs",
        type=_programs,
        metavar="NAMES",
        help=f"application workloads to run: {','.join(PROGRAMS)}; or none",
    )
    add("--drop-triggers", action="store_true", help="unprotect the accounts; the rogue program must then fail the run")
    add("--library", type=_checkout, default=ROOT, metavar="CHECKOUT", help="run the workers on another version")
    add("--mix", type=_checkout, metavar="CHECKOUT", help="run half of --workers on another version")
    add("--faults", type=list_of(_fault), default=[*_KINDS.values()], metavar="NAMES", help=",".join(_KINDS))
    add("--once", action="store_true", help="stop after injecting each fault once")
    add(
        "--folder",
        type=Path,
        default=FOLDER,
        help="directory for history, logs and results; overwrites the previous run (default: %(default)s)",
    )
    return parser


def _dashed(name: str) -> str:
    return name.replace(" ", "-")


def _store(name: str) -> str:
    for store in STORES:
        if _dashed(store) == name:
            return store
    raise argparse.ArgumentTypeError(f"unknown store {name!r}")


def _programs(text: str) -> list[str]:
    names = [] if text == "none" else list(dict.fromkeys(text.split(",")))
    for name in names:
        if name not in PROGRAMS:
            raise argparse.ArgumentTypeError(f"unknown program {name!r}")
    return names


def _checkout(text: str) -> Path:
    path = Path(text).resolve()
    if not all(package.is_dir() for package in packages_of(path)):
        raise argparse.ArgumentTypeError(f"{path} is not a checkout of zkfence")
    return path


def _fault(name: str) -> Fault:
    if name not in _KINDS:
        raise argparse.ArgumentTypeError(f"unknown fault {name!r}")
    return _KINDS[name]
