"""The equivalent of `file_steps` for folder resources: ``folder_steps.py kill|fail[-warm] xattr|sidecar``."""

import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import file_steps
from file_steps import LOCK, FaultInjector, Interrupt, kill_self, open_files, stamp

from zkfence_receivers import FileReceiver, OutcomeUnknown, StoreFailed
from zkfence_receivers._files._folder_files import Changes, encode_changes
from zkfence_receivers._files._root import Keeping
from zkfence_receivers._request import Request
from zkfence_receivers.words import Action, Mark

RESOURCE: Final = "job"
CHANGES: Final = (*file_steps.CHANGES, "mkdir")
CALLS: Final = (*file_steps.CALLS, "mkdir", "listdir")

State = tuple[Mark | None, dict[str, bytes]]


def claim(token: int, op: int = 1) -> Request:
    return Request(RESOURCE, Action.CLAIM, stamp(token, op))


def change(token: int, op: int, changes: Changes) -> Request:
    return Request(RESOURCE, Action.CHANGE, stamp(token, op), encode_changes(changes))


FIRST: Final = change(1, 2, {"a": b"old a", "b": b"old b", "c": b"old c"})
BATCH: Final = {"a": b"new a" * 20, "b": None, "d": b"new d" * 20}

CASES: Final[dict[str, tuple[Sequence[Request], Request]]] = {
    "first claim": ([], claim(2)),
    "first change": ([], change(2, 1, BATCH)),
    "newer claim": ([claim(1), FIRST], claim(2)),
    "change after claim": ([claim(1)], change(1, 2, BATCH)),
    "change": ([claim(1), FIRST], change(1, 5, BATCH)),
    "newer change": ([claim(1), FIRST], change(2, 1, BATCH)),
    "deletion": ([claim(1), FIRST], change(1, 5, {"a": None})),
}


class Scenario:
    def __init__(self, store: FileReceiver, name: str, *, is_warm: bool) -> None:
        self.store = store
        self.history, self.request = CASES[name]
        self.root, self.is_warm = Path(store._root.data.path), is_warm
        self.restore()
        self.before = self.state()
        self.reply = store._folders.perform(self.request)
        self.after = self.state()

    def restore(self) -> None:
        """Restore the state before the request and clear the receiver's cache."""
        self.warm_up()
        self.store._locks.close()
        self.store._locks._closed = False

    def warm_up(self) -> None:
        ours = self.root / ".zkfence"
        shutil.rmtree(self.root / RESOURCE, ignore_errors=True)
        shutil.rmtree(ours / f"{RESOURCE}.next", ignore_errors=True)
        for path in ours.glob(f"{RESOURCE}.*"):
            path.unlink()
        for earlier in self.history:
            self.store._folders.perform(earlier)

    def state(self) -> State:
        mark, folder = self.store.mark(RESOURCE), self.root / RESOURCE
        return mark, {path.name: path.read_bytes() for path in folder.iterdir()} if folder.exists() else {}

    @property
    def unapplied_states(self) -> list[State]:
        mark, files = self.before
        sent = self.request.stamp
        ahead = [] if mark is not None else [(Mark(sent.token, None, LOCK, sent.holder), files)]
        return [self.before, *ahead]

    def check(self, allowed: list[State]) -> None:
        found = self.state()
        assert found in allowed, f"{str(found)[:500]} is none of {str(allowed)[:500]}"
        again = self.store._folders.perform(self.request)
        assert self.state() == self.after, "sent again, it was not applied"
        assert again.existed == self.reply.existed
        if found == self.after:
            assert again.duplicate, "it was applied twice"
        newest = self.store.claim_folder(RESOURCE, stamp(9, 1))
        with newest.batch() as files:
            files.write("newest", b"newest")
            files.delete("a")
        assert newest.read("newest") == b"newest"
        names = sorted(path.name for path in (self.root / ".zkfence").glob(f"{RESOURCE}.*"))
        assert names == [f"{RESOURCE}.lock", f"{RESOURCE}.mark", f"{RESOURCE}.next"], names
        assert not list((self.root / ".zkfence" / f"{RESOURCE}.next").iterdir())


def kill(scenario: Scenario) -> int:
    at = 0
    while True:
        at += 1
        scenario.restore()
        child = os.fork()
        if child == 0:
            if scenario.is_warm:
                scenario.warm_up()
            with FaultInjector(at, kill_self, CHANGES).installed():
                scenario.store._folders.perform(scenario.request)
            os._exit(0)
        done = os.waitpid(child, 0)[1] == 0
        scenario.check([scenario.after] if done else [*scenario.unapplied_states, scenario.after])
        if done:
            return at - 1


def fail(scenario: Scenario) -> int:
    def fails(original: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        if original.__name__ == "close":
            original(*arguments)
        raise OSError(5, "Input/output error")

    def fails_after(original: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        result = original(*arguments, **options)
        if original.__name__ == "open":
            os.close(result)
        raise OSError(5, "Input/output error")

    return fail_each(scenario, fails, CALLS) + fail_each(scenario, fails_after, CHANGES)


def fail_each(scenario: Scenario, interrupt: Interrupt, names: Sequence[str]) -> int:
    at = 0
    while True:
        at += 1
        scenario.restore()
        if scenario.is_warm:
            scenario.warm_up()
        injector, descriptors = FaultInjector(at, interrupt, names), open_files()
        try:
            with injector.installed():
                scenario.store._folders.perform(scenario.request)
            allowed = [scenario.after]
        except StoreFailed:
            allowed = scenario.unapplied_states
        except OutcomeUnknown:
            allowed = [*scenario.unapplied_states, scenario.after]
        try:
            assert open_files() == descriptors, "a descriptor leaks"
            scenario.check(allowed)
        except AssertionError as error:
            raise AssertionError(f"call {at}, {injector.name}: {error}") from error
        if injector.left > 0:
            return at - 1


def main(how: str, keeping: str) -> None:
    os.fsync = lambda fd: None  # type: ignore[assignment]  # power loss is not simulated, so skip fsync
    how, _, warm = how.partition("-")
    kind, interruptions = Keeping(keeping), 0
    with (
        tempfile.TemporaryDirectory(dir=file_steps.memory_directory(kind)) as folder,
        FileReceiver(folder, _xattrs=kind is Keeping.XATTR) as store,
    ):
        for name in CASES:
            try:
                interruptions += {"kill": kill, "fail": fail}[how](Scenario(store, name, is_warm=bool(warm)))
            except BaseException as error:
                raise AssertionError(f"{how} {keeping} {name!r}: {error}") from error
    print(interruptions)


if __name__ == "__main__":
    main(*sys.argv[1:])
