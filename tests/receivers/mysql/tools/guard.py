"""Shared helpers for the tests of the fence procedure and protected tables."""

import contextlib
import shutil
import subprocess
import tempfile

import pytest

from zkfence_receivers._sql._protection import REJECTIONS
from zkfence_receivers.conformance._grant import stamp


def run(connection, statement, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return cursor.fetchall()


def fence(connection, resource, token, op=None, **changes):
    run(connection, "CALL zkfence_fence(%s, %s)", resource, stamp(token, op, **changes).to_json())


def error_number(reason):
    return 31000 + int(REJECTIONS[reason].sqlstate[2:])


@contextlib.contextmanager
def rejected(reason="not-fenced"):
    with pytest.raises(Exception, match=str(error_number(reason))) as caught:
        yield caught
    assert caught.typename == "OperationalError"  # each driver has its own class
    number, message = caught.value.args
    assert (number, message.endswith(REJECTIONS[reason].text)) == (error_number(reason), True), message


@contextlib.contextmanager
def account(bench, *grants):
    """Create a temporary user with only the given privileges and yield its connection options."""
    user_spec = f"{bench.database}@'127.0.0.1'"
    bench.sql(f"CREATE USER {user_spec} IDENTIFIED BY 'secret'")
    try:
        for grant in grants:
            bench.sql(f"GRANT {grant} TO {user_spec}")
        yield {"user": bench.database, "password": "secret"}
    finally:
        bench.sql(f"DROP USER {user_spec}")


def client(bench, *arguments, script="", program="mysql"):
    """Run a command-line client against the test database."""
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    server = bench.server
    # MySQL's client warns about a password on the command line, and MariaDB 11.8's about one in MYSQL_PWD.
    with tempfile.NamedTemporaryFile("w", buffering=1) as options:
        options.write(f'[client]\nuser=root\npassword="{server.password}"\n')
        command = [program, f"--defaults-file={options.name}", f"-h{server.host}", f"-P{server.port}", *arguments]
        return subprocess.run([*command, bench.database], input=script, capture_output=True, text=True, check=False)
