"""Tests for `zkfence receiver list`."""

import json

from zkfence_receivers import FileReceiver, Stamp, Token

from .tools.receiver_command import run

NAMES = ["007", "[bold]März[/bold]", "two\nlines\t\x1b[2J\x9b", "--json"]


def fill(directory):
    with FileReceiver(directory) as store:
        for number, name in enumerate(NAMES):
            store.claim(name, Stamp(Token.of(7, number), "id/lock"))


def test_names_stay_text(tmp_path):
    fill(tmp_path)
    lines = ["7.0\t007", "7.1\t[bold]März[/bold]", "7.2\ttwo\\nlines\\t\\x1b[2J\\x9b", "7.3\t--json"]
    assert sorted(run("list", str(tmp_path)).stdout.splitlines()) == lines
    as_json = run("list", str(tmp_path), "--json").stdout
    assert "\x9b" not in as_json
    assert sorted(each["resource"] for each in json.loads(as_json)["resources"]) == sorted(NAMES)


def test_prefix_selects_names(tmp_path):
    fill(tmp_path)
    found = {"resource": "007", "token": str(7 << 31), "dotted": "7.0", "lock": "id/lock"}
    assert json.loads(run("list", str(tmp_path), "0", "--json").stdout) == {"resources": [found]}
    empty = run("list", str(tmp_path), "*", "--json")
    assert (empty.status, json.loads(empty.stdout)) == (0, {"resources": []})


def test_unreadable_mark_is_listed_and_fails_the_command(tmp_path):
    fill(tmp_path)
    (tmp_path / ".zkfence" / "007.mark").write_text("damaged")
    result = run("list", str(tmp_path))
    assert result.status == 1
    assert "?\t007" in result.stdout.splitlines()
    assert len(result.stdout.splitlines()) == len(NAMES)
    assert "MarkCorrupt" in result.stderr


def test_directory_that_is_no_store_is_not_listed_as_empty(tmp_path):
    result = run("list", str(tmp_path))
    assert (result.status, result.stdout) == (1, "")
    assert list(tmp_path.iterdir()) == []
