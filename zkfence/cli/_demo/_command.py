"""``zkfence demo``: its options, the loop over the acts and the exit status."""

import json
import logging
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Annotated

import typer
from kazoo.exceptions import KazooException

from zkfence_receivers.words import ZkfenceError

from .._options import parse_duration
from ._acts import ACTS, Act
from ._environment import DemoEnvironment, DemoOptions, open_environment
from ._events import Clock, Event, Reporter, Verdict
from ._interruption import Interrupted, Interruption
from ._runner import ActRunner
from ._store import StoreKind
from ._timeline import Timeline


def demo(
    receiver: Annotated[
        StoreKind | None, typer.Option(help="Store the reports in files (the default) or in Redis.")
    ] = None,
    redis: Annotated[
        str | None, typer.Option(metavar="URL", help="Use an existing Redis server (redis://host:port/0).")
    ] = None,
    zk: Annotated[
        str | None, typer.Option(metavar="HOSTS", help="Use an existing ZooKeeper (host:port,host:port).")
    ] = None,
    session_timeout: Annotated[
        float,
        typer.Option(parser=parse_duration, metavar="DURATION", help="Session timeout of the workers, from 1s to 60s."),
    ] = 2.0,
    keep: Annotated[bool, typer.Option("--keep", help="Do not delete the reports directory.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
) -> None:
    """Show how fencing stops a stale lock holder, using real processes.

    Two workers, A and B, update a report under a ZooKeeper lock. A is paused with SIGSTOP until its session expires and
    B acquires the lock. A then resumes and attempts its write.

    The demo starts a local ZooKeeper, takes about 20 seconds, and removes its processes and files afterwards. On
    existing servers it uses unique names and deletes them at the end. With --zk, TLS and authentication
    settings come from the ZKFENCE_ZK_* environment variables.

    Exit status: 0 if the store has the expected contents after every act, 1 if not, 2 if the demo could not complete.
    """
    if not 1 <= session_timeout <= 60:
        raise typer.BadParameter("--session-timeout must be between 1s and 60s")
    if receiver is None:
        receiver = StoreKind.FILE if redis is None else StoreKind.REDIS
    if redis is not None and receiver is not StoreKind.REDIS:
        raise typer.BadParameter("--redis requires --receiver redis")
    if keep and receiver is not StoreKind.FILE:
        raise typer.BadParameter("--keep requires --receiver file")
    directory = Path(tempfile.mkdtemp(prefix="zkfence-demo-reports-")) if keep else None
    status = _run(DemoOptions(receiver, zk, redis, session_timeout, directory), as_json=as_json)
    if directory is not None:
        typer.echo(f"The reports are in {directory}", err=as_json)
    raise typer.Exit(status)


def _run(options: DemoOptions, *, as_json: bool) -> int:
    # Silence kazoo's log. The demo reports the relevant events itself.
    logging.getLogger().addHandler(logging.NullHandler())
    clock = Clock()
    reporter = Reporter() if as_json else Timeline(clock)
    results: list[ActResult] = []
    problem = None
    try:
        with Interruption() as interruption:
            _run_acts(results, options, interruption, reporter, clock)
    except Interrupted as interrupted:
        reporter.error(f"{interrupted}: stopped and cleaned up.")
        return interrupted.status
    except (ZkfenceError, KazooException, OSError, ImportError) as error:
        problem = str(error) or type(error).__name__
        reporter.error(f"The demo could not complete: {problem}")
    if as_json:
        typer.echo(json.dumps(_as_dict(results, options, problem), indent=2))
    elif problem is None:
        reporter.summary([(result.act.heading, result.verdict) for result in results])
    if problem is not None:
        return 2
    return 0 if _all_as_expected(results) else 1


def _all_as_expected(results: Sequence[ActResult]) -> bool:
    return len(results) == len(ACTS) and all(result.verdict.as_expected for result in results)


def _as_dict(results: Sequence[ActResult], options: DemoOptions, problem: str | None) -> dict[str, object]:
    return {
        "version": version("zkfence"),
        "receiver": options.store,
        "session_timeout": options.session_timeout,
        "ok": problem is None and _all_as_expected(results),
        "error": problem,
        "acts": [result.to_dict() for result in results],
    }


@dataclass(frozen=True, slots=True)
class ActResult:
    act: Act
    verdict: Verdict
    events: Sequence[Event]

    def to_dict(self) -> dict[str, object]:
        heading = self.act.heading
        return {
            "act": heading.number,
            "title": heading.title,
            "resource": self.act.resource,
            **self.verdict.to_dict(),
            "events": [event.to_dict() for event in self.events],
        }


def _run_acts(
    results: list[ActResult], options: DemoOptions, interruption: Interruption, reporter: Reporter, clock: Clock
) -> None:
    """Run all acts, appending to ``results`` so that partial results survive an error.

    Raises `DemoFailed`, `Interrupted` and the errors of `open_environment`, always after cleaning up.
    """
    with open_environment(options, [act.resource for act in ACTS], interruption, reporter, clock) as env:
        for act in ACTS:
            reporter.act(act.heading)
            result = _run_act(act, env, reporter)
            results.append(result)
            reporter.verdict(act.heading, result.verdict)


def _run_act(act: Act, env: DemoEnvironment, reporter: Reporter) -> ActResult:
    with env.start_worker("A", act.resource) as a, env.start_worker("B", act.resource) as b:
        runner = ActRunner(env, act.resource, (a, b), reporter)
        runner.begin()
        act.steps(runner)
        runner.end()
    return ActResult(act, runner.verdict(act.heading.expected), runner.events)
