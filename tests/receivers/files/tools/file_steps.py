"""Interrupt each kind of FileReceiver request at every system call and check the resulting state.

Usage: ``file_steps.py kill|fail[-warm] xattr|sidecar``. *kill*: a forked process sends itself SIGKILL before the n-th
modifying call, or halfway through a write. *fail*: the n-th call raises OSError, once before and once after taking
effect. *warm*: the interrupted receiver made all earlier changes, so it uses its cache. Fails on the first partially
applied request, and otherwise prints the number of interruptions.
"""

import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zkfence_receivers import FileReceiver, OutcomeUnknown, Stamp, StoreFailed
from zkfence_receivers._files._directory import ATTRIBUTE
from zkfence_receivers._files._root import Keeping
from zkfence_receivers._request import Request
from zkfence_receivers.words import Action, Mark

CHANGES: Final = ("open", "pwrite", "write", "setxattr", "fchmod", "fsync", "rename", "unlink")
CALLS: Final = (*CHANGES, "close", "stat", "fstat", "pread", "getxattr")
RESOURCE: Final = "report"
LOCK: Final = "0f3c9a1e/reports/7"

State = tuple[Mark | None, bytes | None]


def stamp(token: int, op: int | None) -> Stamp:
    return Stamp(token, LOCK, f"holder-{token}", op=op)


def request(action: Action, sent: Stamp, payload: bytes = b"") -> Request:
    return Request(RESOURCE, action, sent, payload)


CLAIMED: Final = [request(Action.CLAIM, stamp(1, 1))]
WRITTEN: Final = [*CLAIMED, request(Action.WRITE, stamp(1, 2), b"old" * 2000)]
DELETED: Final = [*WRITTEN, request(Action.DELETE, stamp(1, 3))]
NEW: Final = b"new" * 3000


@dataclass(frozen=True)
class Killed:
    """A request that is killed before its n-th call to the given system call, so that the next request must recover."""

    request: Request
    name: str
    number: int


FOREIGN: Final = b"foreign" * 1000
WRITE: Final = request(Action.WRITE, stamp(1, 5), NEW)
NEWER_WRITE: Final = request(Action.WRITE, stamp(2, 1), NEW)
DELETION: Final = request(Action.DELETE, stamp(1, 5))

# Each case is (history, request to interrupt). A bytes item in the history is data written externally.
CASES: Final[dict[str, tuple[Sequence[Request | Killed | bytes], Request]]] = {
    "first claim": ([], request(Action.CLAIM, stamp(2, 1))),
    "first write": ([], NEWER_WRITE),
    "newer claim": (WRITTEN, request(Action.CLAIM, stamp(2, 1))),
    "claim again": (WRITTEN, request(Action.CLAIM, stamp(1, 5))),
    "claim after deletion": (DELETED, request(Action.CLAIM, stamp(2, 1))),
    "write after claim": (CLAIMED, WRITE),
    "write again": (WRITTEN, WRITE),
    "write the same again": (WRITTEN, request(Action.WRITE, stamp(1, 5), b"old" * 2000)),
    "newer write without claim": (WRITTEN, NEWER_WRITE),
    "write after deletion": (DELETED, WRITE),
    "deletion": (WRITTEN, DELETION),
    "newer deletion": (WRITTEN, request(Action.DELETE, stamp(2, 1))),
    "deletion of nothing": (DELETED, DELETION),
    "adoption": ([FOREIGN], request(Action.ADOPT, stamp(2, 1))),
    "read": (WRITTEN, request(Action.READ, stamp(1, None))),
    "write after a write that was not committed": ([*WRITTEN, Killed(WRITE, "rename", 1)], NEWER_WRITE),
    "write after a write that was killed late": ([*WRITTEN, Killed(WRITE, "fsync", 2)], NEWER_WRITE),
    "claim after a write that was killed later": (
        [*WRITTEN, Killed(NEWER_WRITE, "fsync", 4)],
        request(Action.CLAIM, stamp(3, 1)),
    ),
    "write after a deletion that was killed": ([*WRITTEN, Killed(DELETION, "unlink", 1)], NEWER_WRITE),
    "read after a deletion that was killed": (
        [*WRITTEN, Killed(DELETION, "unlink", 1)],
        request(Action.READ, stamp(1, None)),
    ),
}


Interrupt = Callable[[Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]


class FaultInjector:
    """Fault injector that counts the given system calls and interrupts the n-th one."""

    def __init__(self, at: int, interrupt: Interrupt, names: Sequence[str]) -> None:
        self.left = at
        self.name = ""
        self._interrupt = interrupt
        self._names = names

    @contextmanager
    def installed(self) -> Iterator[None]:
        originals = {name: getattr(os, name) for name in self._names}
        for name, original in originals.items():
            setattr(os, name, self._wrap(name, original))
        try:
            yield
        finally:
            for name, original in originals.items():
                setattr(os, name, original)

    def _wrap(self, name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            self.left -= 1
            if self.left == 0:
                self.name = name
                return self._interrupt(original, arguments, options)
            return original(*arguments, **options)

        return call


def kill_self(original: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
    if original.__name__ == "write":
        fd, content = arguments
        original(fd, content[: len(content) // 2])
    os.kill(os.getpid(), signal.SIGKILL)


def perform_in_child(
    store: FileReceiver, sent: Request, injector: FaultInjector, before: Callable[[], None] = lambda: None
) -> bool:
    """Run the request in a forked child. Return whether it finished before the child killed itself."""
    child = os.fork()
    if child == 0:
        before()
        with injector.installed():
            store.perform(sent)
        os._exit(0)
    status = os.waitpid(child, 0)[1]
    assert status in (0, signal.SIGKILL), status
    return status == 0


class Scenario:
    """One test case, with its initial files and the expected states before and after the request."""

    def __init__(self, store: FileReceiver, name: str, *, is_warm: bool = False) -> None:
        history, self.request = CASES[name]
        self.history = [earlier for earlier in history if isinstance(earlier, Request)]
        self.is_warm = is_warm
        self.store = store
        self._root, self._ours = Path(store._root.data.path), Path(store._root.meta.path)
        self._files: dict[Path, tuple[bytes, bytes | None]] = {}
        self.restore()
        for earlier in history:
            if isinstance(earlier, bytes):
                (self._root / RESOURCE).write_bytes(earlier)
            elif isinstance(earlier, Request):
                store.perform(earlier)
            else:
                done = perform_in_child(
                    store, earlier.request, FaultInjector(earlier.number, kill_self, [earlier.name])
                )
                # With xattrs, some requests make fewer calls and finish before they are killed. That case is valid too.
                assert not done or store._root.keeping is Keeping.XATTR
        for path in self._paths():
            tag = os.getxattr(path, ATTRIBUTE) if ATTRIBUTE in os.listxattr(path) else None
            self._files[path] = path.read_bytes(), tag
        self.before = self.state()
        self.reply = store.perform(self.request)
        self.after = self.state()

    def _paths(self) -> list[Path]:
        return [*self._root.glob(f"{RESOURCE}*"), *self._ours.glob(f"{RESOURCE}*")]

    def warm_up(self) -> None:
        """For a warm run, replay the history on the receiver to fill its cache."""
        if self.is_warm:
            for path in self._paths():
                path.unlink()
            for earlier in self.history:
                self.store.perform(earlier)

    def restore(self) -> None:
        """Restore the files to their state before the request."""
        for path in self._paths():
            path.unlink()
        for path, (content, tag) in self._files.items():
            path.write_bytes(content)
            if tag is not None:
                os.setxattr(path, ATTRIBUTE, tag)

    def state(self) -> State:
        mark, path = self.store.mark(RESOURCE), self._root / RESOURCE
        return mark, path.read_bytes() if path.exists() else None

    @property
    def unapplied_states(self) -> list[State]:
        """The states that are valid if the request was not applied.

        The mark's token may have increased, but the request's op must not be recorded.
        """
        mark, data = self.before
        sent = self.request.stamp
        if mark is not None and mark.token == sent.token:
            return [self.before]
        written = None if mark is None else mark.written
        return [self.before, (Mark(sent.token, written, sent.lock, sent.holder), data)]

    def check(self, allowed: list[State]) -> None:
        found = self.state()
        assert found in allowed, f"{found} is none of {allowed}"
        again = self.store.perform(self.request)
        assert self.state() == self.after, "sent again, it was not applied"
        if self.request.action is Action.DELETE:
            assert again.existed == self.reply.existed
        if self.request.action is not Action.READ and found == self.after:
            assert again.duplicate, "it was applied twice"
        newest = self.store.claim(RESOURCE, stamp(9, 1))
        newest.write(b"newest")
        assert newest.read() == b"newest"
        names = sorted(path.name for path in self._paths())
        assert names == [RESOURCE, f"{RESOURCE}.lock", f"{RESOURCE}.mark"], names


def kill(scenario: Scenario) -> int:
    at = 0
    while True:
        at += 1
        scenario.restore()
        done = perform_in_child(
            scenario.store, scenario.request, FaultInjector(at, kill_self, CHANGES), scenario.warm_up
        )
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
        injector = FaultInjector(at, interrupt, names)
        scenario.warm_up()
        descriptors = open_files()
        try:
            with injector.installed():
                scenario.store.perform(scenario.request)
            allowed = [scenario.after]
        except StoreFailed:
            allowed = scenario.unapplied_states
        except OutcomeUnknown as unknown:
            assert unknown.stamp == scenario.request.stamp  # noqa: PT017  # not a pytest test
            allowed = [*scenario.unapplied_states, scenario.after]
        try:
            assert open_files() == descriptors, "a descriptor leaks"
            scenario.check(allowed)
        except AssertionError as error:
            raise AssertionError(f"call {at}, {injector.name}, {interrupt.__name__}: {error}") from error
        if injector.left > 0:
            return at - 1


def open_files() -> list[str]:
    """Return the targets of this process's file descriptors, except lock files, which stay open by design."""
    links = []
    for descriptor in os.listdir("/proc/self/fd"):  # noqa: PTH208  # only names are needed
        with suppress(FileNotFoundError):  # the descriptor used by listdir is already closed
            links.append(os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115  # need str, not Path
    return sorted(link for link in links if ".lock" not in link)


def memory_directory(keeping: Keeping) -> str | None:
    """Return an in-memory directory that supports this storage mode, or None. A run creates thousands of files."""
    memory = Path("/dev/shm")
    if not memory.is_dir():
        return None
    with tempfile.TemporaryDirectory(dir=memory) as probe, FileReceiver(probe) as store:
        return str(memory) if keeping in (Keeping.SIDECAR, store._root.keeping) else None


def main(how: str, keeping: str) -> None:
    os.fsync = lambda fd: None  # power loss is not simulated, so skip fsync
    how, _, warm = how.partition("-")
    sweep, kind, interruptions = {"kill": kill, "fail": fail}[how], Keeping(keeping), 0
    with (
        tempfile.TemporaryDirectory(dir=memory_directory(kind)) as folder,
        FileReceiver(folder, _xattrs=kind is Keeping.XATTR) as store,
    ):
        assert store._root.keeping is kind, "this needs a folder for temporary files with extended attributes"
        for name, (history, _) in CASES.items():
            if warm and not (history and all(isinstance(earlier, Request) for earlier in history)):
                continue
            try:
                interruptions += sweep(Scenario(store, name, is_warm=bool(warm)))
            except BaseException as error:
                raise AssertionError(f"{how} {keeping} {name!r}: {error}") from error
    print(interruptions)


if __name__ == "__main__":
    main(*sys.argv[1:])
