"""Power loss at every step of a FileReceiver request, simulated on a disk model where only fsynced data is durable.

A sequence of requests runs on a real directory while its modifying system calls are recorded. After each call,
`tools.disk` enumerates the possible post-crash states. Each state is written out, and a receiver must recover from it.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

from zkfence_receivers import FileReceiver, Stamp, Unfenced, ZkfenceError
from zkfence_receivers._files._root import Keeping
from zkfence_receivers._request import Request
from zkfence_receivers.words import Action, Mark

from .tools.disk import TAG, Acknowledged, Disk, Event, File, Layout, Recorder, Sent, fsyncs_of, put

RESOURCE: Final = "report"
FOREIGN: Final = b"foreign"


def request(action: Action, token: int, op: int, payload: bytes = b"") -> Request:
    return Request(RESOURCE, action, Stamp(token, "n/l", f"holder-{token}", op=op), payload)


HISTORIES: Final = {
    "a life": [
        request(Action.CLAIM, 1, 1),
        request(Action.WRITE, 1, 2, b"first"),
        request(Action.WRITE, 1, 3, b"second"),
        request(Action.CLAIM, 2, 1),
        request(Action.WRITE, 2, 2, b"by the second holder"),
        request(Action.WRITE, 3, 1, b"by a third that never claimed"),
        request(Action.DELETE, 3, 2),
        request(Action.CLAIM, 4, 1),
        request(Action.WRITE, 4, 2, b"after the deletion"),
        request(Action.DELETE, 5, 1),
        request(Action.DELETE, 5, 2),
    ],
    "interruptions": [
        request(Action.CLAIM, 1, 1),
        request(Action.WRITE, 1, 2, b"first"),
        request(Action.WRITE, 1, 3, b"interrupted"),
        request(Action.WRITE, 2, 1, b"by the next holder"),
        request(Action.DELETE, 2, 2),
        request(Action.WRITE, 2, 3, b"after the deletion"),
    ],
    "an adoption": [
        request(Action.ADOPT, 1, 1),
        request(Action.WRITE, 1, 2, b"no longer foreign"),
    ],
}

# Indexes of the requests to interrupt before they fsync the data directory. The next request must perform the missing
# fsync before it relies on the state it finds.
INTERRUPTED: Final = {"interruptions": {2, 4}}


# Test harness


@dataclass
class Scenario:
    """A sequence of requests with its recorded system calls and intermediate states."""

    folder: Path
    keeping: Keeping
    requests: list[Request]
    interrupted: set[int]
    store: FileReceiver = field(init=False)
    states: list[tuple[Mark | None, bytes | None]] = field(init=False)
    headers: list[bytes | None] = field(init=False)
    deleted: dict[int, File] = field(default_factory=dict)
    events: list[Event] = field(init=False)

    def run(self, monkeypatch: pytest.MonkeyPatch) -> None:
        # One receiver is enough for all simulated crashes, because it checks the files on every request.
        self.store = FileReceiver(self.folder, _xattrs=self.keeping is Keeping.XATTR)
        if self.store._root.keeping is not self.keeping:
            pytest.skip("the folder for temporary files has no extended attributes; choose one with --basetemp")
        if self.requests[0].action is Action.ADOPT:
            (self.folder / RESOURCE).write_bytes(FOREIGN)
        with monkeypatch.context() as patch:
            recorder = Recorder(self.store)
            recorder.patch(patch)
            self.states, self.headers = [self._state()], [None]
            for number, sent in enumerate(self.requests):
                recorder.events.append(Sent())
                data = self.folder / RESOURCE
                if sent.action is Action.DELETE and data.exists():
                    tag = os.getxattr(data, TAG) if TAG in os.listxattr(data) else None
                    self.deleted[number] = File(data.read_bytes(), tag)
                if number in self.interrupted:
                    self._interrupt(sent, monkeypatch)
                    self.states.append(self._state())
                    recorder.events.append(Acknowledged())
                else:
                    self.store.perform(sent)
                    recorder.events.append(Acknowledged())
                    self.states.append(self._state())
                self.headers.append((self.folder / ".zkfence" / f"{RESOURCE}.lock").read_bytes())
        self.events = recorder.events

    def _interrupt(self, sent: Request, monkeypatch: pytest.MonkeyPatch) -> None:
        fsync, folder = os.fsync, self.store._root.data.fd

        def interrupted(fd: int) -> None:
            if fd == folder:
                raise KeyboardInterrupt
            fsync(fd)

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", interrupted)
            with pytest.raises(KeyboardInterrupt):
                self.store.perform(sent)

    def violations(self, events: list[Event], since: int = 0) -> Iterator[str]:
        """Yield the guarantees violated by a power loss after any of ``events``, starting at index ``since``."""
        disk, sent, acked = Disk(), 0, 0
        if self.states[0][1] is not None:
            disk.now[0] = disk.safe[0] = File(FOREIGN)
            disk.visible["data"][RESOURCE] = disk.durable["data"][RESOURCE] = 0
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
                # After the crash, the lock file can be missing, truncated or intact.
                for header in {None, b"*1 host", self.headers[acked]}:
                    try:
                        self._check(layout, sent, acked, header)
                    except (AssertionError, ZkfenceError, pytest.fail.Exception) as error:
                        yield f"after {event}, {acked} of {sent} acknowledged, {layout}: {error}"

    def _check(self, layout: Layout, sent: int, acked: int, header: bytes | None) -> None:
        self._write_layout(layout, header)
        allowed = self.states[acked : sent + 1]
        assert self._content() in [data for _, data in allowed], "what those see who read the file past the receiver"
        if sent > acked:
            allowed = [*allowed, *self._states_with_raised_token(acked)]
        mark, data = self._state()
        assert (mark, data) in allowed
        acknowledged = self.states[acked][0]
        if data is not None and acknowledged is not None:
            self._check_tag_loss(acknowledged)
        if sent > acked:
            self.store.perform(self.requests[acked])
            assert self._state() == self.states[sent]
        elif acked > 0:
            last = self.requests[acked - 1]
            assert self.store.perform(last).duplicate
            assert self._state() == self.states[acked]
        newest = self.store.claim(RESOURCE, request(Action.CLAIM, 99, 1).stamp)
        newest.write(b"newest")
        assert newest.read() == b"newest"
        if sent == acked > 0 and self.requests[acked - 1].action is Action.DELETE:
            self._check_foreign_data(layout, acked, header)

    def _write_layout(self, layout: Layout, header: bytes | None) -> None:
        ours = self.folder / ".zkfence"
        for old in (self.folder / RESOURCE, *ours.glob(f"{RESOURCE}.*")):
            old.unlink(missing_ok=True)
        for folder, name, file in layout:
            put(self.folder / name if folder == "data" else ours / name, file)
        if header is not None:
            (ours / f"{RESOURCE}.lock").write_bytes(header)

    def _check_tag_loss(self, acknowledged: Mark) -> None:
        """Check that the mark is not lowered if the data file loses its xattr tag, for example in a restore."""
        path = self.folder / RESOURCE
        if TAG not in os.listxattr(path):
            return
        tag = os.getxattr(path, TAG)
        os.removexattr(path, TAG)
        mark = self.store.mark(RESOURCE)
        assert mark is not None
        assert mark.token >= acknowledged.token
        os.setxattr(path, TAG, tag)

    def _states_with_raised_token(self, acked: int) -> list[tuple[Mark, bytes | None]]:
        (mark, data), stamp = self.states[acked], self.requests[acked].stamp
        if mark is not None and mark.token == stamp.token:
            return []
        return [(Mark(stamp.token, None if mark is None else mark.written, stamp.lock, stamp.holder), data)]

    def _check_foreign_data(self, layout: Layout, acked: int, header: bytes | None) -> None:
        """Check that a file created externally after an acknowledged delete is treated as unfenced.

        This must hold even if the file is a copy of the deleted one.
        """
        deleted = [file for number, file in self.deleted.items() if number < acked]
        for file in (File(FOREIGN), *deleted):
            self._write_layout(layout, header)
            put(self.folder / RESOURCE, file)
            with pytest.raises(Unfenced):
                self.store.claim(RESOURCE, request(Action.CLAIM, 99, 1).stamp)
            assert self._content() == file.content

    def _state(self) -> tuple[Mark | None, bytes | None]:
        return self.store.mark(RESOURCE), self._content()

    def _content(self) -> bytes | None:
        path = self.folder / RESOURCE
        return path.read_bytes() if path.exists() else None


@pytest.fixture(params=list(HISTORIES))
def scenario(
    request: pytest.FixtureRequest, keeping: Keeping, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Scenario]:
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # fsync calls only need to be recorded, so skip the real ones
    scenario = Scenario(tmp_path, keeping, HISTORIES[request.param], INTERRUPTED.get(request.param, set()))
    scenario.run(monkeypatch)
    yield scenario
    scenario.store.close()


def test_acknowledged_changes_survive_power_loss(scenario: Scenario) -> None:
    violation = next(scenario.violations(scenario.events), None)
    assert violation is None, violation


# adoption rewrites identical content, which would hide a missing fsync
@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["a life"], indirect=True)
def test_every_fsync_is_needed(scenario: Scenario) -> None:
    """Omitting any one fsync must violate a guarantee. This also validates the disk model."""
    fsyncs = fsyncs_of(scenario.events)
    assert len(fsyncs) >= 2 * len(scenario.requests)
    for number in fsyncs:
        without = scenario.events[:number] + scenario.events[number + 1 :]
        assert next(scenario.violations(without, since=number), None) is not None, (
            f"{scenario.events[number]} is not needed"
        )
