"""Tests for writing and reading history files."""

import json
import os
from pathlib import Path

import pytest

from zkfence.verify import HistoryError, Recorder, read_history


def record(directory: Path, operations: int = 3, name: str = "worker") -> Path:
    with Recorder(directory, name) as recorder:
        for number in range(operations):
            recorder.invoke("work", resource=f"r{number}").ok()
    [path] = directory.glob(f"{name}-*")
    return path


def replace_start(path: Path, **fields: object) -> None:
    start, *events = path.read_text().splitlines()
    path.write_text("\n".join([json.dumps(json.loads(start) | fields), *events, ""]))


def test_file_given_twice_is_read_once(tmp_path: Path) -> None:
    one = record(tmp_path, name="one")
    record(tmp_path, name="two")
    history = read_history(tmp_path, one)
    assert len(history.operations) == 6
    assert {operation.process for operation in history.operations} == {f"one-{os.getpid()}", f"two-{os.getpid()}"}
    assert all(operation.outcome == "ok" for operation in history.operations)


@pytest.mark.parametrize("lost", [2, 5, 30])
def test_truncated_last_line_is_reported_and_skipped(tmp_path: Path, lost: int) -> None:
    path = record(tmp_path)
    path.write_bytes(path.read_bytes()[:-lost])
    history = read_history(path)
    assert history.torn == [path]
    assert [operation.outcome for operation in history.operations] == ["ok", "ok", "info"]


def test_incomplete_operation_has_unknown_outcome(tmp_path: Path) -> None:
    with Recorder(tmp_path) as recorder:
        recorder.invoke("work")
        recorder.invoke("work").info("TimeoutError")
        recorder.invoke("work").fail("ValueError")
    silent, unknown, failed = read_history(tmp_path).operations
    assert (silent.outcome, unknown.outcome, failed.outcome) == ("info", "info", "fail")
    assert silent.completed == unknown.completed > failed.completed, "it may still happen"


@pytest.mark.parametrize(
    "damage",
    [
        lambda lines: [*lines[:2], lines[2][:9], *lines[3:]],
        lambda lines: [*lines[:2], f"{lines[2]},{lines[3]}", *lines[4:]],
        lambda lines: [*lines[:1], *lines[2:]],
        lambda lines: [*lines, '{"event":"maybe","time":1,"id":3}'],
        lambda lines: [*lines, '{"event":"ok","time":1,"id":3}'],
        lambda lines: [*lines, "7"],
        lambda lines: lines[1:],
        lambda lines: ["[]", *lines[1:]],
        lambda lines: [],
    ],
)
def test_corrupt_history_raises(tmp_path: Path, damage: object) -> None:
    path = record(tmp_path)
    path.write_text("".join(f"{line}\n" for line in damage(path.read_text().splitlines())))  # type: ignore[operator]
    with pytest.raises(HistoryError, match=path.name):
        read_history(path)


def test_bom_crlf_and_float_ids_are_accepted(tmp_path: Path) -> None:
    path = record(tmp_path)
    as_it_was = [operation.to_dict() for operation in read_history(path).operations]
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines[1:]:
        line["id"], line["time"] = float(line["id"]), float(line["time"])
    path.write_bytes(b"\xef\xbb\xbf" + "\r\n\r\n".join(map(json.dumps, lines)).encode())
    history = read_history(path)
    assert [operation.to_dict() for operation in history.operations] == as_it_was
    assert repr(as_it_was) == repr([operation.to_dict() for operation in history.operations]), "94, and not 94.0"
    assert history.torn == []


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ('{"event":"invoke","time":"noon","id":9,"action":"write"}', "'time' must be an integer, got 'noon'"),
        ('{"event":"invoke","time":1,"id":9,"action":"write","token":"two"}', "'token' must be a token, got 'two'"),
        ('{"event":"invoke","time":1,"id":9,"action":"write","value":5}', "'value' must be a string, got 5"),
        ('{"event":"invoke","time":1,"id":9}', "the field 'action' is missing"),
        ('{"event":"ok","time":1,"id":9}', "'ok' event for operation 9, which is not in progress"),
        ("half a li", "invalid JSON"),
    ],
)
def test_error_names_invalid_line(tmp_path: Path, wrong: str, why: str) -> None:
    path = record(tmp_path, operations=300)
    lines = path.read_text().splitlines()
    path.write_text("\n".join([*lines[:551], wrong, *lines[551:], ""]))
    with pytest.raises(HistoryError) as caught:
        read_history(path)
    assert str(caught.value) == f"{path}, line 552: {why}"


def test_newer_format_is_rejected(tmp_path: Path) -> None:
    replace_start(record(tmp_path), v=2)
    with pytest.raises(HistoryError, match="has format 2"):
        read_history(tmp_path)


def test_histories_from_different_machines_are_rejected(tmp_path: Path) -> None:
    record(tmp_path, name="here")
    replace_start(record(tmp_path, name="there"), clock="another")
    with pytest.raises(HistoryError, match="different machines"):
        read_history(tmp_path)


def test_directory_without_histories_raises(tmp_path: Path) -> None:
    with pytest.raises(HistoryError, match="jsonl"):
        read_history(tmp_path)


def test_forked_child_writes_separate_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Recorder(tmp_path) as recorder:
        recorder.invoke("work").ok()
        monkeypatch.setattr(os, "getpid", lambda: 7)
        recorder.invoke("work").ok()
    assert len(list(tmp_path.iterdir())) == 2
    assert "worker-7" in {operation.process for operation in read_history(tmp_path).operations}


def test_full_disk_leaves_no_partial_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.write
    with Recorder(tmp_path) as recorder:
        recorder.invoke("work").ok()
        monkeypatch.setattr(os, "write", lambda fd, data: write(fd, data[:10]))
        with pytest.raises(OSError, match="partially"):
            recorder.invoke("work")
        monkeypatch.undo()
        recorder.invoke("work").ok()
    assert len(read_history(tmp_path).operations) == 2


def test_closed_recorder_does_not_write_to_a_file_that_reuses_its_descriptor(tmp_path):
    with Recorder(tmp_path) as recorder:
        invocation = recorder.invoke("work")
    report = tmp_path / "report"
    with report.open("wb"), pytest.raises(OSError, match="Bad file descriptor"):
        invocation.ok()
    assert report.read_bytes() == b""
