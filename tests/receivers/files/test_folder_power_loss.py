"""Power loss at every step of a change to a folder resource, simulated with the disk model in `tools.disk`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

from zkfence_receivers import FileReceiver, Stamp, ZkfenceError
from zkfence_receivers._files._folder_files import Changes, encode_changes
from zkfence_receivers._receiver import Request
from zkfence_receivers.words import Action, Mark

from .tools.disk import Answered, Disk, Event, Layout, Recorder, Sent, fsyncs_of, put

RESOURCE: Final = "job"

State = tuple[Mark | None, dict[str, bytes]]


def claim(token: int) -> Request:
    return Request(RESOURCE, Action.CLAIM, Stamp(token, "n/l", f"holder-{token}", op=1))


def change(token: int, op: int, changes: Changes) -> Request:
    return Request(RESOURCE, Action.CHANGE, Stamp(token, "n/l", f"holder-{token}", op=op), encode_changes(changes))


HISTORIES: Final = {
    "writes": [
        claim(1),
        change(1, 2, {"a": b"first a"}),
        change(1, 3, {"a": b"second a", "b": b"first b"}),
        change(2, 1, {"a": None, "b": b"second b"}),
        change(2, 2, {"b": b"third b"}),
    ],
    "deletions": [
        change(1, 1, {"a": b"first a"}),
        claim(2),
        change(2, 2, {"a": None}),
        change(2, 3, {"a": b"second a"}),
    ],
    "interruptions": [
        claim(1),
        change(1, 2, {"a": b"first a", "b": b"first b"}),
        change(1, 3, {"a": b"interrupted", "b": None}),
        change(2, 1, {"a": b"third a", "c": b"first c"}),
    ],
}
INTERRUPTED: Final = {"interruptions": {2}}  # indexes of the requests to interrupt before their directory fsync


@dataclass
class Trial:
    root: Path
    requests: list[Request]
    interrupted: set[int]
    store: FileReceiver = field(init=False)
    states: list[State] = field(init=False)
    headers: list[bytes | None] = field(init=False)
    events: list[Event] = field(init=False)

    def run(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = FileReceiver(self.root)
        with monkeypatch.context() as patch:
            recorder = Recorder(self.store)
            recorder.patch(patch)
            self.states, self.headers = [self._state()], [None]
            for number, sent in enumerate(self.requests):
                recorder.events.append(Sent())
                if number in self.interrupted:
                    self._interrupt(sent, monkeypatch)
                    self.states.append(self._state())
                    recorder.events.append(Answered())
                else:
                    self.store._folders.perform(sent)
                    recorder.events.append(Answered())
                    self.states.append(self._state())
                self.headers.append((self.root / ".zkfence" / f"{RESOURCE}.lock").read_bytes())
        self.events = recorder.events

    def _interrupt(self, sent: Request, monkeypatch: pytest.MonkeyPatch) -> None:
        """Interrupt the request after its renames and before the fsync of the target directory."""
        fsync = os.fsync
        folder = (self.root / RESOURCE).stat().st_ino

        def interrupted(fd: int) -> None:
            if os.fstat(fd).st_ino == folder:
                raise KeyboardInterrupt
            fsync(fd)

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", interrupted)
            with pytest.raises(KeyboardInterrupt):
                self.store._folders.perform(sent)

    def broken(self, events: list[Event], since: int = 0) -> Iterator[str]:
        disk, sent, answered = Disk(), 0, 0
        seen: set[tuple[int, int, Layout]] = set()
        for number, event in enumerate(events):
            disk.apply(event)
            sent += isinstance(event, Sent)
            answered += isinstance(event, Answered)
            if number < since:
                continue
            for layout in disk.after_power_loss():
                if (sent, answered, layout) in seen:
                    continue
                seen.add((sent, answered, layout))
                for header in {None, self.headers[answered]}:
                    try:
                        self._check(layout, sent, answered, header)
                    except (AssertionError, ZkfenceError) as error:
                        yield f"after {event}, {answered} of {sent} answered, {layout}: {error}"

    def _check(self, layout: Layout, sent: int, answered: int, header: bytes | None) -> None:
        self._lay_out(layout, header)
        allowed = self.states[answered : sent + 1]
        for name, content in self._plain().items():
            assert any(files.get(name) == content for _, files in allowed), "a file is not whole"
        sidecar = self.root / ".zkfence" / f"{RESOURCE}.mark"
        assert sidecar.exists() or not (self.root / RESOURCE).exists(), "a folder in the way of a file of that name"
        if sent > answered:
            allowed = [*allowed, *self._raised_ahead(answered)]
        assert self._state() in allowed
        if sent > answered:
            self.store._folders.perform(self.requests[answered])
            assert self._state() == self.states[sent]
        elif answered > 0:
            assert self.store._folders.perform(self.requests[answered - 1]).duplicate
            assert self._state() == self.states[answered]
        newest = self.store.claim_folder(RESOURCE, claim(99).stamp)
        newest.write("newest", b"newest")
        assert newest.read("newest") == b"newest"
        assert not list((self.root / ".zkfence" / f"{RESOURCE}.next").iterdir())

    def _raised_ahead(self, answered: int) -> list[State]:
        (mark, files), stamp = self.states[answered], self.requests[answered].stamp
        return [(Mark(stamp.token, None, stamp.lock, stamp.holder), files)] if mark is None else []

    def _lay_out(self, layout: Layout, header: bytes | None) -> None:
        ours = self.root / ".zkfence"
        for folder in (self.root / RESOURCE, ours / f"{RESOURCE}.next"):
            shutil.rmtree(folder, ignore_errors=True)
        for old in ours.glob(f"{RESOURCE}.*"):
            old.unlink()
        for folder_name, name, file in layout:
            where, _, inner = folder_name.partition("/")
            put((self.root if where == "data" else ours) / inner / name, file)
        if header is not None:
            (ours / f"{RESOURCE}.lock").write_bytes(header)

    def _plain(self) -> dict[str, bytes]:
        folder = self.root / RESOURCE
        return {path.name: path.read_bytes() for path in folder.iterdir()} if folder.exists() else {}

    def _state(self) -> State:
        mark = self.store.mark(RESOURCE)
        return mark, self._plain() if mark is not None else {}


@pytest.fixture(params=list(HISTORIES))
def trial(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Trial]:
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # fsync calls only need to be recorded, so skip the real ones
    trial = Trial(tmp_path, HISTORIES[request.param], INTERRUPTED.get(request.param, set()))
    trial.run(monkeypatch)
    yield trial
    trial.store.close()


def test_acknowledged_changes_survive_power_loss(trial: Trial) -> None:
    broken = next(trial.broken(trial.events), None)
    assert broken is None, broken


@pytest.mark.parametrize("trial", ["writes"], indirect=True)
def test_every_fsync_is_needed(trial: Trial) -> None:
    """Omitting any one fsync must violate a guarantee. This also validates the disk model."""
    fsyncs = fsyncs_of(trial.events)
    for number in fsyncs[:-1]:  # the last fsync matters only to a subsequent change
        without = trial.events[:number] + trial.events[number + 1 :]
        assert next(trial.broken(without, since=number), None) is not None, f"{trial.events[number]} is not needed"
