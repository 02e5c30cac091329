"""Checks that run after the last fault: worker recovery, leaked nodes and the final state of the stores."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

import zkfence
from zkfence.verify import Recorder
from zkfence_receivers import ZkfenceError
from zkfence_receivers.testing._wait import wait_until

from ._environment import Environment
from ._programs import _bank, _ledgers, program_of
from ._programs._journal import Journal
from ._programs._oracle import audit_books
from ._programs._tally import Tally
from ._worker_options import GuardedStore

_TIMEOUT: Final = 60.0  # seconds; generous to allow for a loaded machine
_GRANTED: Final = b'"session":'  # appears only in the records of successful acquisitions


def final_checks(env: Environment, recorder: Recorder) -> Iterator[str]:
    """Run all checks and yield a message for each problem. Call this after all faults have ended."""
    env.workers.restart_crashed()
    env.program_workers.restart_crashed()
    yield from (f"{each} after the last fault" for each in await_progress(env))
    # a short run may not have exercised every counter yet
    wait_until(lambda: not Tally.load(env.folder).missing, _TIMEOUT, every=0.5)
    env.worker_options.stop_file.touch()
    names = [*env.workers.processes, *env.program_workers.processes]
    wait_until(lambda: all(env.worker_options.stopped_file(name).exists() for name in names), _TIMEOUT)
    for name in names:
        if not env.worker_options.stopped_file(name).exists():
            yield f"{name} did not finish its current job within {_TIMEOUT:g} s"
    yield from Tally.load(env.folder).violations
    yield from _leaked_nodes(env)
    yield from _read_everything(env, recorder)
    for program in env.programs:
        _ledgers.save(env.worker_options, program, env.folder)
    for store in _bank.stores_of(env.programs):
        yield from (f"{store}: {each}" for each in audit_books(_bank.read(env.worker_options, store)))
    for workers in (env.workers, env.program_workers):
        workers.restart_crashed()
        yield from workers.crashes


def await_progress(env: Environment) -> list[str]:
    """Wait until every worker has acquired a lock or completed a job. Return a message for each that timed out."""
    return [*_starved_workers(env), *_stuck_programs(env)]


def _stuck_programs(env: Environment) -> Iterator[str]:
    """Report workers that a fault left unable to write, for example because of a broken ORM session."""
    succeeded = {
        name: Journal(env.folder, program_of(name)).expect_success(worker=name)
        for name in env.program_workers.processes
    }
    wait_until(lambda: all(condition() for condition in succeeded.values()), _TIMEOUT, every=0.2)
    for name, condition in succeeded.items():
        if not condition():
            yield f"{name} completed no job within {_TIMEOUT:g} s"


def _starved_workers(env: Environment) -> Iterator[str]:
    """Report workers that no longer acquire any lock."""
    history = Path(env.worker_options.history)
    waiting = {name: {path: path.stat().st_size for path in _journals(history, name)} for name in env.workers.processes}

    def all_served() -> bool:
        for name, before in list(waiting.items()):
            for path in _journals(history, name):
                with path.open("rb") as journal:
                    journal.seek(before.get(path, 0))
                    if _GRANTED in journal.read():
                        waiting.pop(name, None)
        return not waiting

    wait_until(all_served, _TIMEOUT, every=0.2)
    for name in waiting:
        yield f"{name} acquired no lock within {_TIMEOUT:g} s"


def _journals(history: Path, worker: str) -> Iterator[Path]:
    return history.glob(f"{worker}-*")


def _leaked_nodes(env: Environment) -> Iterator[str]:
    """Report ephemeral nodes that remain although all workers are idle. The workers' sessions are still alive."""
    with env.ensemble.client() as zk:
        wait_until(lambda: not list(_ephemerals(zk, "/zkfence")), _TIMEOUT, every=0.2)
        for path in _ephemerals(zk, "/zkfence"):
            yield f"{path} was left behind"


def _ephemerals(zk: KazooClient, path: str) -> Iterator[str]:
    """Yield the paths of all ephemeral nodes below ``path``."""
    try:
        names = zk.get_children(path)
    except NoNodeError:  # a temporary lock was removed
        return
    for name in names:
        child = f"{path}/{name}"
        stat = zk.exists(child)
        if stat is not None and stat.ephemeralOwner:
            yield child
        elif stat is not None:
            yield from _ephemerals(zk, child)


def _read_everything(env: Environment, recorder: Recorder) -> Iterator[str]:
    """Read every page one last time, so that the checker also detects the loss of the final writes."""
    with ExitStack() as stack, zkfence.connect(env.worker_options.hosts, session_timeout=30.0) as client:
        for name in env.worker_options.stores:
            guarded = GuardedStore(name, env.worker_options, client, recorder, stack)
            try:
                with guarded.lock.acquire(timeout=_TIMEOUT) as grant:
                    for page in guarded.pages():
                        guarded.store.claim(page, grant).read()
                        guarded.control.claim(page, grant).read()
            except ZkfenceError as error:
                yield f"the final read of {name} failed: {error}"
