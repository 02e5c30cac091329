"""Tests for the checker used by the store crash tests."""

import io
from pathlib import Path

import pytest

from tests.kill_stores.tools.history import Expected, History, Log, Observed, check, payload_of, stamp_of, violations
from zkfence_receivers import Mark, MemoryReceiver

WRITTEN = Expected(token=8, changed=(8, 2), writes={(7, 2), (8, 2), (8, 4)}, deletions={(8, 3)})
DELETED = Expected(token=8, changed=(8, 3), writes={(8, 2)}, deletions={(8, 3)})
MARK = Mark(8, 8)  # type: ignore[arg-type]
OLDER = Mark(7, 7)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("expected", "observed"),
    [
        (WRITTEN, Observed(MARK, payload_of(8, 2))),
        (WRITTEN, Observed(MARK, payload_of(8, 4))),  # the write was in flight during the crash
        (WRITTEN, Observed(MARK, None)),  # the deletion was in flight
        (DELETED, Observed(MARK, None)),
        (Expected(token=8), Observed(MARK, None)),
        (Expected(), Observed(None, None)),
    ],
)
def test_valid_state_has_no_violations(expected: Expected, observed: Observed) -> None:
    assert list(violations(expected, observed, lambda: expected)) == []


@pytest.mark.parametrize(
    ("expected", "observed", "what"),
    [
        (WRITTEN, Observed(OLDER, payload_of(8, 2)), "below the acknowledged"),
        (WRITTEN, Observed(None, None), "below the acknowledged"),
        (WRITTEN, Observed(MARK, payload_of(7, 2)), "was acknowledged"),
        (WRITTEN, Observed(MARK, payload_of(8, 4)[:-1]), "torn"),
        (WRITTEN, Observed(MARK, payload_of(9, 2)), "sent by nobody"),
        (WRITTEN, Observed(MARK, b"something else"), "written by nobody"),
        (DELETED, Observed(MARK, payload_of(8, 2)), "was acknowledged"),
        (Expected(8, (8, 2), writes={(8, 2)}), Observed(MARK, None), "nothing is there"),
    ],
)
def test_invalid_state_is_reported(expected: Expected, observed: Observed, what: str) -> None:
    assert any(what in violation for violation in violations(expected, observed, lambda: expected))


def test_checker_reads_logs_incrementally_and_skips_partial_lines(tmp_path: Path) -> None:
    log, store, history = Log(tmp_path / "a.log"), MemoryReceiver(), History(tmp_path)
    store.claim("one", stamp_of(7, 1))
    log.note(">", 7, 1, "claim", "one")
    log.note("=", 7, 1, "claim", "one")
    assert check(store, history, lambda: None) == []
    log.note(">", 7, 2, "write", "one")
    log.note("=", 7, 2, "write", "one")
    assert len(check(store, history, lambda: None)) == 1  # the acknowledged write is missing
    store.apply_stamped("one", payload_of(7, 2), stamp_of(7, 2))
    assert check(store, history, lambda: None) == []
    log.note("=", 7, 3, "batch", "one")
    assert check(store, history, lambda: {(7, 3)}) == []
    assert len(check(store, history, lambda: {(7, 4)})) == 1
    with (tmp_path / "a.log").open("a") as half:
        half.write("= 8 1 claim")
    assert history.read()["one"].token == 7
    assert history.by_writer["a"] == 3
    log.close()


def test_line_completed_during_read_is_parsed_by_next_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, history = tmp_path / "a.log", History(tmp_path)
    remainder = [b"im one\n= 9 1 claim one\n"]

    class Growing(io.FileIO):
        def readinto(self, buffer):
            size = super().readinto(buffer)
            if size == 0 and remainder:
                writer.write(remainder.pop())
            return size

    with path.open("ab", buffering=0) as writer:
        writer.write(b"= 7 1 claim one\n= 8 1 cla")
        monkeypatch.setattr(Path, "open", lambda self, mode: io.BufferedReader(Growing(self)))
        assert history.read()["one"].token == 7
        assert history.read()["one"].token == 9
    assert history.by_writer["a"] == 3
