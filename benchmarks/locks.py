"""Benchmark of zkfence's lock against kazoo and Curator on local servers: ``python -m benchmarks.locks``.

See docs/internals/benchmarks.md for the method and the output format.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from rich.console import Console

from ._common._disk import use_disk
from ._locks import _curator, _machine_info, _page, _plot, _table
from ._locks._contender import CURATOR, Contender
from ._locks._options import Options
from ._locks._results import Results
from ._locks._run import run
from ._locks._servers import Servers
from ._locks._worker_group import SESSION_TIMEOUT

_INTERRUPTED: Final = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return the exit status.

    The status is 1 if a measurement failed or ``--check`` found a missed target. After Ctrl-C, partial results are
    printed and the status is 130.
    """
    options = Options.parse(arguments)
    console, progress_console = Console(highlight=False), Console(stderr=True, highlight=False)
    contenders = _available(options.contenders, progress_console)
    if options.save and CURATOR not in contenders:
        progress_console.out("--save needs all contenders")
        return 1
    facts = {**_machine_info.describe(), "measured": _describe_run(options)}
    measured: list[Results] = []
    status = 0
    try:
        for setting in options.settings:
            with (
                Servers(setting.servers, fsync=setting.fsync) as servers,
                progress_console.status(setting.title) as progress,
            ):
                facts["ZooKeeper"] = servers.version
                measured.append(Results(setting, contenders, options.rows))
                run(options, servers, measured[-1], progress.update)
    except KeyboardInterrupt:
        status = _INTERRUPTED
        facts["measured"] += ", INTERRUPTED"
    failures = [line for results in measured for line in results.failures()]
    missed = [line for results in measured for line in results.missed_targets()]
    console.out(_table.report(measured, facts), "", *failures, *missed, sep="\n")
    if measured:
        _write_files(options, measured, facts)
        console.out(f"results: {options.json}\nplot: {options.plot}")
    status = status or int(bool(failures or (options.check and missed)))
    if options.save and status:
        console.out("the documentation was not updated, because the run is incomplete")
    elif options.save:
        _page.update(measured, facts)
        console.out(f"updated: {_page.PAGE}; check its commit and machine, and the summary in README.md")
    return status


def _available(contenders: Sequence[Contender], progress_console: Console) -> Sequence[Contender]:
    if CURATOR in contenders:
        if missing := _curator.missing():
            progress_console.out(f"skipped: {CURATOR.title}: {missing}")
            return [contender for contender in contenders if contender is not CURATOR]
        _curator.compile_worker()
    return contenders


def _describe_run(options: Options) -> str:
    rounds = (
        f"{options.rounds_in(each)} rounds of {options.seconds_in(each):g} s ({each.title})"
        for each in options.settings
    )
    return f"{', '.join(rounds)}, sessions of {SESSION_TIMEOUT:g} s"


def _write_files(options: Options, measured: Sequence[Results], facts: Mapping[str, str]) -> None:
    options.json.parent.mkdir(parents=True, exist_ok=True)
    document = {"facts": facts, "results": [results.to_json() for results in measured]}
    options.json.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    _plot.save(options.plot, measured, "   ".join(f"{name}: {value}" for name, value in facts.items()))


if __name__ == "__main__":
    use_disk()
    sys.exit(main())
