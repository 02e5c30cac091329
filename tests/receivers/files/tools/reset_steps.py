"""Interrupt a FileReceiver mark reset at every system call: ``reset_steps.py kill|fail xattr|sidecar``.

Afterwards, either the mark is unchanged and nothing is logged, or the mark is lowered and the reset is logged once.
"""

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import file_steps
from file_steps import CALLS, CHANGES, FaultInjector, kill_self, open_files

from zkfence_receivers import FileReceiver, Reset, Stamp, StoreFailed, Token
from zkfence_receivers._files._root import Keeping

RESOURCES = ("report", "job")


def stamp(token: int, op: int) -> Stamp:
    return Stamp(token, "n/l", f"holder-{token}", op=op)


def arrange(root: Path, keeping: Keeping) -> FileReceiver:
    shutil.rmtree(root, ignore_errors=True)
    store = FileReceiver(root, _xattrs=keeping is Keeping.XATTR)
    store.claim("report", stamp(9, 1)).write(b"one")
    store.claim_folder("job", stamp(9, 1)).write("a", b"one")
    return store


def check(root: Path, reset: Reset, allowed: list[object]) -> None:
    with FileReceiver(root) as store:
        mark = store.mark(reset.resource)
        assert mark in allowed, f"{mark} is none of {allowed}"
        log = root / ".zkfence" / "+resets"
        assert records(log, reset) == ([reset.to_json()] if mark == reset.after else [])
        assert (root / "report").read_bytes() == b"one"
        assert (root / "job" / "a").read_bytes() == b"one"
        if mark == reset.before:
            store.put_reset(reset)
        if reset.resource == "report":
            report = store.claim("report", stamp(5, 1))
            assert report.read() == b"one"
            report.write(b"two")
        else:
            job = store.claim_folder("job", stamp(5, 1))
            assert job.read("a") == b"one"
            job.write("a", b"two")
        assert records(log, reset) == [reset.to_json()]


def records(log: Path, reset: Reset) -> list[str]:
    """Return the complete records of the reset log, skipping truncated ones."""
    lines = log.read_text().splitlines() if log.exists() else []
    assert all(reset.to_json().startswith(line) for line in lines), lines
    return [line for line in lines if line == reset.to_json()]


def reset_of(store: FileReceiver, resource: str) -> Reset:
    return Reset.of(resource, store.mark(resource), expect=Token(9), to=Token(4), reason="a forged token")


def kill(root: Path, keeping: Keeping, resource: str) -> int:
    at = 0
    while True:
        at += 1
        with arrange(root, keeping) as store:
            reset = reset_of(store, resource)
            child = os.fork()
            if child == 0:
                with FaultInjector(at, kill_self, CHANGES).installed():
                    store.put_reset(reset)
                os._exit(0)
            done = os.waitpid(child, 0)[1] == 0
        check(root, reset, [reset.after] if done else [reset.before, reset.after])
        if done:
            return at - 1


def fail(root: Path, keeping: Keeping, resource: str) -> int:
    def fails(original: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        if original.__name__ == "close":
            original(*arguments)
        raise OSError(5, "Input/output error")

    at = 0
    while True:
        at += 1
        with arrange(root, keeping) as store:
            reset, injector = reset_of(store, resource), FaultInjector(at, fails, CALLS)
            descriptors = open_files()
            allowed: list[object] = [reset.after]
            try:
                with injector.installed():
                    store.put_reset(reset)
            except StoreFailed:
                allowed = [reset.before, reset.after]
            assert open_files() == descriptors, "a descriptor leaks"
        check(root, reset, allowed)
        if injector.left > 0:
            return at - 1


def main(how: str, keeping: str) -> None:
    os.fsync = lambda fd: None  # type: ignore[assignment]  # power loss is not simulated, so skip fsync
    kind, interruptions = Keeping(keeping), 0
    with tempfile.TemporaryDirectory(dir=file_steps.memory_directory(kind)) as folder:
        for resource in RESOURCES:
            interruptions += {"kill": kill, "fail": fail}[how](Path(folder) / "store", kind, resource)
    print(interruptions)


if __name__ == "__main__":
    main(*sys.argv[1:])
