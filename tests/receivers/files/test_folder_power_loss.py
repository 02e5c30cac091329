"""Power loss at every step of a change to a folder resource, simulated with the disk model in `tools.disk`."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

from zkfence_receivers import FileReceiver, Stamp, ZkfenceError
from zkfence_receivers._files._folder_files import Changes, encode_changes
from zkfence_receivers._request import Request
from zkfence_receivers.words import Action, Mark

from .tools.disk import Acknowledged, Disk, Event, Layout, Recorder, Sent, fsyncs_of, put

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
class Scenario:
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
                    recorder.events.append(Acknowledged())
                else:
                    self.store._folders.perform(sent)
                    recorder.events.append(Acknowledged())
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

    def violations(self, events: list[Event], since: int = 0) -> Iterator[str]:
        disk, sent, acked = Disk(), 0, 0
        seen: set[tuple[int, int, Layout]] = set()
        for number, event in enumerate(events):
            disk.apply(event)
            sent += isinstance(event, Sent)
            acked += isinstance(event, Acknowledged)
            if number < since:
                continue
            for layout in disk.after_power_loss():
                if (sent, acked, layout) in seen:
                    continue
                seen.add((sent, acked, layout))
                for header in {None, self.headers[acked]}:
                    try:
                        self._check(layout, sent, acked, header)
                    except (AssertionError, ZkfenceError) as error:
                        yield f"after {event}, {acked} of {sent} acknowledged, {layout}: {error}"

    def _check(self, layout: Layout, sent: int, acked: int, header: bytes | None) -> None:
        self._write_layout(layout, header)
        allowed = self.states[acked : sent + 1]
        for name, content in self._read_files().items():
            assert any(files.get(name) == content for _, files in allowed), "a file is not whole"
        sidecar = self.root / ".zkfence" / f"{RESOURCE}.mark"
        assert sidecar.exists() or not (self.root / RESOURCE).exists(), "a folder in the way of a file of that name"
        if sent > acked:
            allowed = [*allowed, *self._states_with_raised_token(acked)]
        assert self._state() in allowed
        if sent > acked:
            self.store._folders.perform(self.requests[acked])
            assert self._state() == self.states[sent]
        elif acked > 0:
            assert self.store._folders.perform(self.requests[acked - 1]).duplicate
            assert self._state() == self.states[acked]
        newest = self.store.claim_folder(RESOURCE, claim(99).stamp)
        newest.write("newest", b"newest")
        assert newest.read("newest") == b"newest"
        assert not list((self.root / ".zkfence" / f"{RESOURCE}.next").iterdir())

    def _states_with_raised_token(self, acked: int) -> list[State]:
        (mark, files), stamp = self.states[acked], self.requests[acked].stamp
        return [(Mark(stamp.token, None, stamp.lock, stamp.holder), files)] if mark is None else []

    def _write_layout(self, layout: Layout, header: bytes | None) -> None:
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

    def _read_files(self) -> dict[str, bytes]:
        folder = self.root / RESOURCE
        return {path.name: path.read_bytes() for path in folder.iterdir()} if folder.exists() else {}

    def _state(self) -> State:
        mark = self.store.mark(RESOURCE)
        return mark, self._read_files() if mark is not None else {}


@pytest.fixture(params=list(HISTORIES))
def scenario(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scenario]:
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # fsync calls only need to be recorded, so skip the real ones
    scenario = Scenario(tmp_path, HISTORIES[request.param], INTERRUPTED.get(request.param, set()))
    scenario.run(monkeypatch)
    yield scenario
    scenario.store.close()


def test_acknowledged_changes_survive_power_loss(scenario: Scenario) -> None:
    violation = next(scenario.violations(scenario.events), None)
    assert violation is None, violation


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["writes"], indirect=True)
def test_every_fsync_is_needed(scenario: Scenario) -> None:
    """Omitting any one fsync must violate a guarantee. This also validates the disk model."""
    fsyncs = fsyncs_of(scenario.events)
    for number in fsyncs[:-1]:  # the last fsync matters only to a subsequent change
        without = scenario.events[:number] + scenario.events[number + 1 :]
        assert next(scenario.violations(without, since=number), None) is not None, (
            f"{scenario.events[number]} is not needed"
        )
