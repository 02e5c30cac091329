"""Entry point of the fault-injection campaign: ``python -m campaign``.

See docs/internals/campaign.md for the method and the output format.
"""

import fcntl
import shlex
import shutil
import sys
from collections.abc import Sequence
from datetime import datetime
from typing import Final

from rich.console import Console
from rich.progress import Progress, TextColumn, TimeElapsedColumn

from benchmarks._common import _machine
from zkfence.verify import Recorder

from . import _namespace
from ._environment import open_environment
from ._faults import name_of, skip_reason
from ._final_checks import await_progress, final_checks
from ._html import PAGE
from ._nemesis import Nemesis
from ._network import can_lose_packets
from ._options import Options
from ._programs._journal import DIRECTORY
from ._restore import LOST
from ._results import RunInfo
from .report import EXIT_INCONCLUSIVE, create_console, report

_INTERRUPTED: Final = 130
_SERVERS: Final = 3


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the campaign and return the exit status.

    The status is 0 on success, 1 if a violation was found, 3 if the run was inconclusive or the campaign itself failed,
    and 130 after Ctrl-C.
    """
    options = Options.parse(arguments)
    console = Console(stderr=True)
    options.folder.mkdir(parents=True, exist_ok=True)
    with (options.folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            console.print(f"another campaign is running in {options.folder}; choose a different --folder")
            return EXIT_INCONCLUSIVE
        return _run(options, console)


def _run(options: Options, console: Console) -> int:
    for pattern in ("history", DIRECTORY, "node-*", LOST):
        for earlier in options.folder.glob(pattern):
            shutil.rmtree(earlier, ignore_errors=True)
    (options.folder / PAGE).unlink(missing_ok=True)
    facts = _facts(options)
    RunInfo(facts, finished=False).save(options.folder)
    try:
        run_info = _campaign(options, facts, console)
    except KeyboardInterrupt:
        console.print("interrupted; all processes were stopped and cleaned up")
        return _INTERRUPTED
    except Exception:
        console.print_exception()
        console.print("VOID: the campaign itself failed.")
        return EXIT_INCONCLUSIVE
    run_info.save(options.folder)
    return report(options.folder, create_console())


def _campaign(options: Options, facts: dict[str, str], console: Console) -> RunInfo:
    """Inject faults and run the final checks, writing the history and logs to the output directory."""
    folder = options.folder.resolve()
    columns = (TextColumn("{task.description}"), TimeElapsedColumn())
    is_private_namespace = _namespace.is_private()
    disk = folder / "disk" if is_private_namespace and "small disk" in options.stores else None
    packets = is_private_namespace and can_lose_packets()
    with (
        Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress,
        Recorder(folder / "history", "nemesis") as recorder,
        open_environment(
            options.workers,
            _SERVERS,
            options.stores,
            folder / "history",
            disk,
            loses_packets=packets,
            programs=options.programs,
            triggers=not options.drop_triggers,
            library=options.library,
            mix=options.mix,
        ) as env,
    ):
        task = progress.add_task("starting the workers")
        nemesis = Nemesis(env, recorder, lambda label: progress.update(task, description=label))
        env.workers.start_missing()
        env.program_workers.start_missing()
        # Faults rely on what the workers create, such as the namespace in a backup or the store on the small disk.
        if stalled := await_progress(env):
            env.workers.restart_crashed()
            env.program_workers.restart_crashed()
            problems = [*stalled, *env.workers.crashes, *env.program_workers.crashes]
            raise RuntimeError("\n".join(["the workers failed before the first fault:", *problems]))
        skipped = {fault: reason for fault in options.faults if (reason := skip_reason(fault, env))}
        if skipped:
            facts = {
                **facts,
                "left out": "; ".join(f"{name_of(fault)} ({reason})" for fault, reason in skipped.items()),
            }
            console.print(f"skipped: {facts['left out']}")
        faults = [fault for fault in options.faults if fault not in skipped]
        nemesis.run(faults, options.seed, 60 * options.minutes, once=options.once)
        progress.update(task, description="running the final checks")
        complaints = list(final_checks(env, recorder))
        for node in env.ensemble.nodes:
            node.stop()
            shutil.copytree(node.folder / "data", folder / node.name)
    return RunInfo(facts, complaints)


def _facts(options: Options) -> dict[str, str]:
    command = shlex.join(["python", "-m", "campaign", *sys.argv[1:]])
    begun = datetime.now().astimezone().isoformat(" ", "minutes")
    return {"run": _describe_run(options), "command": command, "begun": begun, **_machine.describe()}


def _describe_run(options: Options) -> str:
    length = "each fault once" if options.once else f"faults for {options.minutes:g} min"
    return f"{length}, {options.workers} workers, {len(options.stores)} locks and stores, seed {options.seed}"


if __name__ == "__main__":
    _namespace.enter()
    sys.exit(main())
