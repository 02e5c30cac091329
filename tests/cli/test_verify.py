"""Tests for `zkfence verify`."""

import gzip
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import Result
from typer.testing import CliRunner

from zkfence.cli._app import app
from zkfence.verify import Recorder
from zkfence_receivers import MemoryReceiver, Stamp, Token


def run(*arguments: object) -> Result:
    return CliRunner().invoke(app, ["verify", *map(str, arguments)], env={"COLUMNS": "100"})


def stamp(token: int) -> Stamp:
    return Stamp(Token.of(1, token), "ns/a", f"guid-{token}", op=1)


@pytest.fixture
def clean(tmp_path: Path) -> Path:
    with Recorder(tmp_path) as recorder:
        recorder.receiver(MemoryReceiver()).claim("report-7", stamp(3)).read()
    return tmp_path


@pytest.fixture
def broken(clean: Path) -> Path:
    """Add a violation to the history: a stale write, accepted by a new store that never saw the claim."""
    with Recorder(clean, "other") as recorder:
        recorder.receiver(MemoryReceiver()).apply_stamped("report-7", b"old", stamp(2))
    return clean


def test_clean_history_exits_with_status_0(clean: Path) -> None:
    result = run(clean)
    assert result.exit_code == 0
    assert "No violations" in result.output


def test_violation_is_shown_with_one_column_per_process(broken: Path) -> None:
    result = run(broken)
    assert result.exit_code == 1
    assert "1. fenced: report-7" in result.output
    assert "a write with token 1.2 was accepted after a claim with token 1.3" in result.output
    claim, accepted, write = (
        next(line for line in result.output.splitlines() if text in line)
        for text in ("┌ claim 1.3", "└ ok", "┌ write 1.2 3:")
    )
    assert claim.index("┌") == accepted.index("└") < write.index("┌")


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["latin-1", "utf-8"])
def test_report_escapes_what_the_terminal_cannot_show(broken, encoding):
    name = "Bücher".encode() + b"-\xff.jsonl"
    path = next(broken.iterdir()).rename(broken / os.fsdecode(name))
    path.write_bytes(path.read_bytes() + b"{")  # the report names a file whose last line is incomplete
    command = [sys.executable, "-c", "from zkfence.cli import main; main()", "verify", broken]
    environment = os.environ | {"PYTHONIOENCODING": encoding, "COLUMNS": "100"}
    result = subprocess.run(command, capture_output=True, env=environment, check=False)
    assert (result.returncode, result.stderr) == (1, b"")
    assert r"Bücher-\udcff.jsonl ends with an incomplete line".encode(encoding) in result.stdout
    assert "┌ claim 1.3".encode(encoding, "backslashreplace") in result.stdout


def test_json_output_is_complete_and_parseable(broken: Path) -> None:
    result = run(broken, "--json")
    assert result.exit_code == 1
    report = json.loads(result.stdout)
    assert report["ok"] is False
    assert report["counts"] == {"claim ok": 1, "read ok": 1, "write ok": 1}
    [violation] = report["violations"]
    assert violation["invariant"] == "fenced"
    assert [operation["token"] for operation in violation["evidence"]] == [str(Token.of(1, 3)), str(Token.of(1, 2))]


def test_truncated_line_is_reported(clean: Path) -> None:
    [path] = clean.iterdir()
    path.write_bytes(path.read_bytes()[:-5])
    result = run(path)
    assert result.exit_code == 0
    assert "incomplete line" in result.output


@pytest.mark.parametrize("content", [None, "", "something else\n"])
def test_invalid_history_exits_with_status_2(tmp_path: Path, content: str | None) -> None:
    if content is not None:
        (tmp_path / "a.jsonl").write_text(content)
    result = run(tmp_path)
    assert result.exit_code == 2
    assert str(tmp_path) in result.stderr


def test_empty_history_exits_with_status_2(tmp_path: Path) -> None:
    Recorder(tmp_path).close()
    result = run(tmp_path)
    assert result.exit_code == 2
    assert "nothing was recorded" in result.stderr


def test_missing_transaction_log_exits_with_status_2(clean: Path) -> None:
    result = run(clean, "--zk-log", clean)
    assert result.exit_code == 2
    assert "no transaction log" in result.stderr


@pytest.mark.parametrize(("suffix", "encode"), [(".jsonl.gz", gzip.compress), (".jsonl.1", bytes), (".json", bytes)])
def test_history_under_another_name_is_not_skipped(broken, suffix, encode):
    path = max(broken.iterdir(), key=lambda each: "other" in each.name)
    path.with_suffix(suffix).write_bytes(encode(path.read_bytes()))
    path.unlink()
    result = run(broken)
    assert result.exit_code == 2
    assert f"{suffix} would not be checked" in result.output


def test_unrelated_files_are_ignored(clean):
    (clean / "report.json").write_text(run(clean, "--json").stdout)
    (clean / "worker.log").write_text("started")
    assert run(clean).exit_code == 0


def test_deeply_nested_json_is_an_invalid_history(clean):
    with next(clean.iterdir()).open("a") as file:
        file.write("[" * 200_000 + "\n")
    result = run(clean)
    assert (result.exit_code, "invalid JSON" in result.output) == (2, True)


def test_names_are_not_read_as_markup(clean):
    with Recorder(clean, "[red]x") as recorder:
        recorder.receiver(MemoryReceiver()).apply_stamped("report-7", b"old", stamp(2))
    result = run(clean)
    assert (result.exit_code, "[red]x" in result.output) == (1, True)
