"""Run every code example in the user documentation.

The blocks of a page run in order in one directory, with placeholder addresses replaced by the test servers. Python
blocks share their globals, as in an interactive session, and may use top-level await. A block that begins with `#
NAME.py` is written to that file. A shell block may end with its expected status: `# exit status 3`.

An HTML comment before a block overrides this. With `<!-- not run: WHY -->`, only the syntax is checked. With `<!--
keeps running -->`, the block is a server that runs until the end of the page. With `<!-- before: NAME -->` or
`<!-- after: NAME -->`, that step of hidden_steps.md runs before or after the block.
"""

import ast
import asyncio
import contextlib
import inspect
import io
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import Any
from urllib.parse import urlsplit

import pytest
from kazoo.client import KazooClient

from zkfence._logging import flush_log
from zkfence.cli import main
from zkfence.testing import LocalMariaDB, LocalS3
from zkfence_receivers import MySQLReceiver, Receiver

from ..tools.pages import FOR_MAINTAINERS, FOR_USERS, ROOT, Block, blocks

pytestmark = pytest.mark.slow

# Maps each placeholder in the documentation to the fixture that replaces it.
PLACEHOLDERS = {
    "zk1:2181,zk2:2181,zk3:2181": "zookeeper",
    "etcd1:2379,etcd2:2379,etcd3:2379": "etcd",
    "redis.example:6379": "redis_server",
    "host=db.example dbname=shop": "postgres",
    "mysql://app@db.example/shop": "mysql",
    "mysql://admin@db.example/shop": "mysql",
    "mysql+pymysql://app@db.example/shop": "mysql_for_sqlalchemy",
    'host="db.example", user="app", database="shop"': "mysql_options",
    "my-bucket": "bucket",
    "127.0.0.1:8700": "gateway",
    "--port 8700": "port_option",
    "/srv": "tmp_path",
    "/tmp": "tmp_path",
}
HIDDEN_STEPS = {step.note: step for step in blocks(Path(__file__).with_name("hidden_steps.md"))}


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", FOR_USERS, ids=name_of)
def test_every_example_works(page: Path, session: Session, request: pytest.FixtureRequest, caplog) -> None:
    def substitute(name: re.Match[str]) -> str:
        return str(request.getfixturevalue(PLACEHOLDERS[name[0]]))

    for block in with_hidden_steps(page):
        if block.note.startswith("not run: "):
            check_syntax(block)
        else:
            session.run(block, re.sub("|".join(map(re.escape, PLACEHOLDERS)), substitute, block.code))
    flush_log(60)
    assert not re.search("was given hosts|does not verify", caplog.text), "an example's settings are ignored"


def with_hidden_steps(page: Path) -> Iterator[Block]:
    for block in blocks(page):
        when, _, name = block.note.partition(": ")
        if when == "before":
            yield HIDDEN_STEPS[name]
        yield block
        if when == "after":
            yield HIDDEN_STEPS[name]


def test_documented_make_targets_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    for page in FOR_USERS + FOR_MAINTAINERS:
        named = re.findall(r"(?:^|`)make ([a-z][a-z-]*)", page.read_text(), re.MULTILINE)
        assert set(named) <= targets, page


class Session:
    """Runs the code blocks of one page in order, with shared state."""

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self._cleanup = cleanup
        self._names: dict[str, Any] = {"__name__": "__main__"}
        self._tasks = cleanup.enter_context(asyncio.Runner())
        cleanup.callback(self._disconnect)

    def run(self, block: Block, code: str) -> None:
        if name := re.match(r"# (\w+\.py)\n", code):
            Path(name[1]).write_text(code)
        elif block.language == "python":
            self._run_python(compiled(block, code))
        elif block.note == "keeps running":
            self._serve(code)
        elif block.language == "sh":
            self._run_shell(block, code)
        else:
            check_syntax(block)

    def _run_python(self, code: CodeType) -> None:
        if code.co_flags & inspect.CO_COROUTINE:
            self._tasks.run(eval(code, self._names))
        else:
            exec(code, self._names)

    def _run_shell(self, block: Block, code: str) -> None:
        lines = code.splitlines()
        if all(re.fullmatch(r"zkfence [^|>]+", line) for line in lines):
            for line in lines:
                assert run_in_process(shlex.split(line, comments=True)) == 0, f"{block}: {line}"
            return
        expected = re.search(r"#.* exit status (\d+)\n$", code)
        ran = subprocess.run(self._bash(code), input="y\n", capture_output=True, text=True)
        assert ran.returncode == int(expected[1] if expected else 0), f"{block}\n{code}\n{ran.stdout}\n{ran.stderr}"

    def _serve(self, code: str) -> None:
        server = subprocess.Popen(
            self._bash(code),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._cleanup.enter_context(server)
        self._cleanup.callback(os.killpg, server.pid, signal.SIGTERM)
        assert server.stdout is not None
        assert server.stdout.readline(), "a server says when it is ready"

    def _bash(self, code: str) -> list[str]:
        return ["bash", "-eu", "-o", "pipefail", "-c", f'PATH="{sysconfig.get_path("scripts")}:$PATH"\n{code}']

    def _disconnect(self) -> None:
        for obj in self._names.values():
            if isinstance(obj, KazooClient):
                obj.stop()
            if isinstance(obj, KazooClient | Receiver):
                obj.close()


def run_in_process(command: list[str]) -> int:
    """Run a `zkfence` command in-process to save import time, confirming its prompt. Return the exit status."""
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(io.StringIO()):
        patch.setattr(sys, "argv", command)
        patch.setattr(sys, "stdin", io.StringIO("y\n"))
        with pytest.raises(SystemExit) as ended:
            main()
    return int(ended.value.code or 0)


def compiled(block: Block, code: str) -> CodeType:
    """Compile a block with the page's file name and line numbers, so that tracebacks point to the page."""
    source = "\n" * (block.line - 1) + code
    made = compile(source, str(block.page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    assert isinstance(made, CodeType)
    return made


def check_syntax(block: Block) -> None:
    match block.language:
        case "python":
            compiled(block, block.code)
        case "sh":
            subprocess.run(["bash", "-n", "-c", block.code], check=True)
        case "js":
            subprocess.run(["node", "--check"], input=block.code, text=True, check=True)
        case "json":
            for document in re.split(r"\n(?=\{)", block.code):
                json.loads(document)
        case language:
            assert language in ("", "text"), f"{block}: nothing runs a block of {language!r}"


@pytest.fixture
def session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Session]:
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as cleanup:
        yield Session(cleanup)


@pytest.fixture
def bucket(zkfence_s3: LocalS3, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch) -> str:
    for name, value in {"ENDPOINT_URL": zkfence_s3.url, "DEFAULT_REGION": "us-east-1"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
        monkeypatch.setenv(f"AWS_{name}", "anyone")
    name = zkfence_namespace.strip("/")
    with contextlib.closing(zkfence_s3.client()) as client:
        client.create_bucket(Bucket=name)
    return name


@pytest.fixture
def mysql(zkfence_mariadb: LocalMariaDB) -> str:
    """The URL of a new, migrated database that includes an application table."""
    database = f"shop_{os.urandom(6).hex()}"
    with zkfence_mariadb.connect() as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {database}")
        cursor.execute(f"CREATE TABLE {database}.stock (item integer PRIMARY KEY, amount integer)")
    url = zkfence_mariadb.url_at(zkfence_mariadb.port, database)
    with MySQLReceiver(url) as store:
        store.migrate()
    return url


@pytest.fixture
def mysql_for_sqlalchemy(mysql: str) -> str:
    return mysql.replace("mysql:", "mysql+pymysql:")


@pytest.fixture
def mysql_options(zkfence_mariadb: LocalMariaDB, mysql: str) -> str:
    port, password = zkfence_mariadb.port, zkfence_mariadb.password
    login = f'host="127.0.0.1", port={port}, user="root", password="{password}"'
    return f'{login}, database="{urlsplit(mysql).path[1:]}", ssl_disabled=True'


@pytest.fixture
def gateway() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return "{}:{}".format(*free.getsockname())


@pytest.fixture
def port_option(gateway: str) -> str:
    return "--port " + gateway.partition(":")[2]
