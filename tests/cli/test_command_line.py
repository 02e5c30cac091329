"""Tests for the CLI entry point: missing extras, version, help and usage errors."""

import ast
import subprocess
import sys
from collections.abc import Sequence
from importlib.metadata import version

import pytest
from typer.testing import CliRunner

from zkfence.cli._app import app

MAIN = "from zkfence.cli import main; main()"


def run(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("missing", ["typer", "rich"])
def test_missing_cli_extra_prints_install_hint(missing: str) -> None:
    result = run(f"import sys; sys.modules[{missing!r}] = None; {MAIN}", "demo")
    assert result.returncode == 2
    assert "pip install 'zkfence[cli]'" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_unrelated_import_error_has_no_install_hint() -> None:
    result = run(f"import sys; sys.modules['kazoo.client'] = None; {MAIN}", "demo")
    assert result.returncode == 1
    assert "kazoo.client" in result.stderr
    assert "zkfence[cli]" not in result.stderr


def test_version_matches_distribution() -> None:
    result = run(MAIN, "--version")
    assert (result.returncode, result.stdout) == (0, f"zkfence {version('zkfence')}\n")


def test_command_modules_are_imported_lazily() -> None:
    """Importing all commands would take longer than running most of them."""
    others = "[name for name in sys.modules if name.startswith(('zkfence.cli._', 'zkfence.verify', 'zkfence.testing'))]"
    program = f"import atexit, sys; atexit.register(lambda: print({others}, file=sys.stderr)); {MAIN}"
    result = run(program, "epoch", "--help")
    assert set(ast.literal_eval(result.stderr)) == {
        f"zkfence.cli._{name}"
        for name in ("app", "docs", "options", "output", "progress", "epoch_namespace", "zookeeper")
    }


@pytest.mark.slow
def test_unknown_command_suggests_closest_match() -> None:
    result = run(MAIN, "verfiy")
    assert result.returncode == 2
    assert "'verify'" in result.stderr


@pytest.mark.parametrize("url", ["postgresql://me:s3cret@127.0.0.1/db", "host=127.0.0.1 password='s3cret a\\b'"])
@pytest.mark.parametrize(
    "arguments",
    ["{}", "receiver {}", "receiver check a {}", "run a --timeout={} -- true", "run -- psql {}", "run a {} -- true"],
)
def test_misplaced_store_url_is_redacted(arguments: str, url: str) -> None:
    words = [word.format(url) for word in arguments.split()]
    result = CliRunner(env={"ZKFENCE_ZK": "127.0.0.1:1"}).invoke(app, words)
    assert result.exit_code in (2, 127)
    assert "s3cret" not in result.output


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["demo", "--help"]])
def test_help_fits_80_columns(arguments: Sequence[str]) -> None:
    result = run(MAIN, *arguments)
    assert result.returncode == 0
    assert all(len(line) <= 80 for line in result.stdout.splitlines())
    assert "demo" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [["--receiver", "tape"], ["--receiver", "file", "--redis", "redis://x"], ["--session-timeout", "0"]]
)
def test_invalid_demo_options_are_usage_errors(arguments: Sequence[str]) -> None:
    result = run(MAIN, "demo", *arguments)
    assert result.returncode == 2
    assert "Usage: " in result.stderr
