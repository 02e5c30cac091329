"""Tests for the `zkfence locks` commands."""

import glob
import json
import shlex
import time
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from click.testing import Result
from typer.testing import CliRunner

import zkfence
from zkfence import FencedLock, Grant
from zkfence.cli import _locks
from zkfence.cli._app import app
from zkfence.cli._table import Column, table
from zkfence.testing import LocalEnsemble

Run = Callable[..., Result]


@pytest.fixture
def run(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> Run:
    """Return a function that runs a `zkfence locks` subcommand without a terminal: ``run("list --json")``."""

    def run(command: str, answer: str = "") -> Result:
        arguments = ["locks", *shlex.split(command), "--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace]
        return CliRunner().invoke(app, arguments, input=answer)

    return run


@pytest.fixture
def grant(zkfence_zk: zkfence.Client, zkfence_namespace: str) -> Grant:
    """Acquire the lock "report 7". Also create the lock "b" and leave it free."""
    FencedLock(zkfence_zk, "b", namespace=zkfence_namespace).acquire(timeout=60).release()
    return FencedLock(zkfence_zk, "report 7", namespace=zkfence_namespace, info="[nightly] run").acquire(timeout=60)


def test_list_and_show_report_holders(run: Run, grant: Grant) -> None:
    result = run("list")
    assert result.exit_code == 0, result.stderr
    head, row, foot = result.stdout.splitlines()
    assert head.split("  ")[0] == "LOCK"
    for text in ("report 7", grant.token.dotted, "[nightly] run"):
        assert text in row
    assert foot == "names: 2, in use: 1"
    assert "report" not in run("list 'b*'").stdout

    (lock,) = json.loads(run("list --json").stdout)["in_use"]
    (holder,) = lock["holders"]
    assert (lock["lock_name"], lock["waiting"], holder["token"]) == ("report 7", 0, str(grant.token))
    assert grant.token.dotted in run("show 'report 7'").stdout
    (only,) = json.loads(run("show 'report 7' --json").stdout)["contenders"]
    assert only["path"] == holder["path"] == grant.path
    assert run("show b").exit_code == 3
    assert "InvalidName" in run("show ''").stderr


@pytest.mark.parametrize(("age", "shown"), [(-3, "<1s"), (0.2, "<1s"), (1.5, "<2s")])
def test_upper_bound_of_hold_time_is_rounded_up(monkeypatch, age, shown) -> None:
    monkeypatch.setattr(_locks, "time", SimpleNamespace(time=lambda: age))
    monkeypatch.setattr(_locks, "held_since", lambda _: 0)
    assert _locks._held_for(SimpleNamespace(held_since=None)) == shown


def test_table_fits_width_and_strips_control_characters() -> None:
    columns = [Column("LOCK", min_width=4), Column("WAITING", is_number=True), Column("INFO", min_width=1)]
    rows = [["report", "7", "\x1b[2Jtwo\nlines"], ["日本語", "12", ""]]
    assert table(columns, rows, None) == [
        "LOCK    WAITING  INFO",
        "report        7   [2Jtwo lines",
        "日本語       12",
    ]
    assert table(columns, rows, 16) == ["LOCK  WAITING  …", "rep…        7  …", "日 …       12"]


def test_watch_exits_on_ctrl_c(run: Run, grant: Grant, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            raise KeyboardInterrupt

    # Replace it for this module only, because closing the client also sleeps while log records are pending.
    monkeypatch.setattr(_locks, "time", SimpleNamespace(sleep=pause, monotonic=time.monotonic, time=time.time))
    result = run("list --watch")
    assert result.exit_code == 0
    assert "report 7" in result.stdout
    assert min(pauses) >= 2.0
    assert run("list --watch --json").exit_code == 2


def test_break_requires_confirmation_and_expected_token(run: Run, grant: Grant) -> None:
    expect = f"--expect {grant.token.dotted}"
    for command, answer, status in (
        (f"break 'report 7' {expect}", "n\n", 1),
        (f"break 'report 7' {expect} --dry-run", "", 0),
        ("break 'report 7' --expect 1.7 --yes", "", 1),
        (f"break b {expect} --yes", "", 1),
    ):
        result = run(command, answer)
        assert result.exit_code == status, command
        assert "Traceback" not in result.stderr
        grant.check()
    assert "`zkfence locks show 'report 7'`" in run("break 'report 7' --yes").stderr
    result = run(f"break 'report 7' {expect} --yes --json")
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["holder"]["holder"] == grant.holder
    assert grant.lost.wait(60)


def test_tidy_removes_idle_locks_after_confirmation(run: Run, grant: Grant) -> None:
    assert "idle     1: 'b'" in run("tidy --idle 0s --dry-run").stdout
    assert run("tidy --idle 0s", "n\n").exit_code == 1
    assert json.loads(run("tidy --idle 30d --yes --json").stdout)["removed"] == 0
    assert "names removed: 1" in run("tidy --idle 0s", "y\n").stdout
    assert run("list").stdout.splitlines()[-1] == "names: 1, in use: 1"
    grant.check()


@pytest.mark.parametrize("name", ["order-7", "order-*", "order-[7]", "-order?"])
def test_tidy_with_zero_idle_time_removes_named_lock(zkfence_ensemble, zkfence_zk, zkfence_namespace, name):
    for each in ("order-70", "order-8", "-orders", name):
        FencedLock(zkfence_zk, each, namespace=zkfence_namespace).acquire(timeout=60).release()
    options = ["--yes", "--json", "--zk", zkfence_ensemble.hosts, "--namespace", zkfence_namespace]
    result = CliRunner().invoke(app, ["locks", "tidy", "--idle", "0", *options, "--", glob.escape(name)])
    assert result.exit_code == 0, result.stderr
    report = json.loads(result.stdout)
    assert (report["idle"], report["removed"]) == ([name], 1)
    assert len(zkfence_zk.get_children(f"{zkfence_namespace}/locks")) == 3


@pytest.mark.parametrize("span", ["30", "d", "1e3d", "-1d", "1y"])
def test_idle_duration_requires_valid_unit(run: Run, span: str) -> None:
    result = run(f"tidy --idle={span!r}")
    assert result.exit_code == 2
    assert "1h30m" in result.stderr
