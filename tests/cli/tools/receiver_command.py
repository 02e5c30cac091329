"""Runs `zkfence receiver` in-process, because a subprocess would spend a second on imports."""

from dataclasses import dataclass

from typer.testing import CliRunner

from zkfence.cli._app import app


@dataclass
class CommandResult:
    status: int
    stdout: str
    stderr: str


def run(*arguments: str, answer: str = "", **environment: str) -> CommandResult:
    result = CliRunner(env=environment).invoke(app, ["receiver", *arguments], input=answer)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return CommandResult(result.exit_code, result.stdout, result.stderr)
