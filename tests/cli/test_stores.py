"""Tests for each store type on the command line: addresses, specific options and password redaction."""

import json
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import psycopg
import pytest

from tests.tools.postgres_url import postgres_url
from tests.tools.tiers import slow
from zkfence.cli._stores import AddressError, store_at
from zkfence_receivers import (
    FileReceiver,
    MySQLReceiver,
    ObjectStoreReceiver,
    PostgresReceiver,
    Receiver,
    RedisReceiver,
    S3Receiver,
    SqliteReceiver,
    Stamp,
    Token,
)
from zkfence_receivers.testing import LocalMariaDB, LocalPostgres, LocalRedis, LocalS3

from .tools.receiver_command import run

LOCK = "0f3c9a1e0f3c9a1e0f3c9a1e0f3c9a1e/reports/7"
OLD, FORGED = Token.of(2, 9), Token(2**63 - 1)


@dataclass
class Case:
    """A store and its CLI ``address``. ``write_raw`` writes data directly, bypassing the receiver."""

    receiver: Receiver
    address: str
    secret: str = "no secret here"
    write_raw: Callable[[bytes], object] | None = None

    def run(self, command: str, *rest: str, status: int = 0) -> str:
        result = run(command, self.address, *rest)
        assert result.status == status, result
        assert self.secret not in result.stdout + result.stderr
        return result.stdout


@pytest.fixture(params=["redis", "file", "postgres", "mysql", "sqlite", "objects", *slow("s3")])
def case(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Case]:
    with ExitStack() as stack:
        match request.param:
            case "file":
                root = tmp_path / "store"
                receiver: Receiver = stack.enter_context(FileReceiver(root))
                yield Case(receiver, str(root), write_raw=(root / "p").write_bytes)
            case "sqlite":
                path = tmp_path / "store.db"
                yield Case(stack.enter_context(SqliteReceiver(path)), str(path))
            case "redis":
                redis: LocalRedis = request.getfixturevalue("zkfence_redis")
                keys = stack.enter_context(redis.client())
                prefix = tmp_path.name
                yield Case(
                    RedisReceiver(keys, prefix=prefix),
                    f"redis://default:any-s3cret@{redis.host}:{redis.port}?prefix={prefix}",
                    secret="any-s3cret",
                    write_raw=lambda data: keys.set(f"{prefix}:{{p}}:data", data),
                )
            case "postgres":
                server: LocalPostgres = request.getfixturevalue("zkfence_postgres")
                schema = f"cli_{tmp_path.name}"
                postgres = stack.enter_context(PostgresReceiver(server.dsn, schema=schema))
                postgres.migrate()
                yield Case(postgres, postgres_url(server.dsn, schema=schema), secret=server.password)
            case "mysql":
                mariadb: LocalMariaDB = request.getfixturevalue("zkfence_mariadb")
                mysql = stack.enter_context(MySQLReceiver(mariadb.url))
                mysql.migrate()
                yield Case(mysql, mariadb.url, secret=mariadb.password)
            case "s3":
                store: LocalS3 = request.getfixturevalue("zkfence_s3")
                monkeypatch.setenv("AWS_ACCESS_KEY_ID", "anyone")
                monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "anyone")
                monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
                client = store.client()
                stack.callback(client.close)
                prefix = tmp_path.name
                yield Case(
                    stack.enter_context(S3Receiver(client, store.bucket, prefix=prefix)),
                    f"s3://{store.bucket}/{prefix}?endpoint_url={store.url}",
                    write_raw=lambda data: client.put_object(Bucket=store.bucket, Key=f"{prefix}/p", Body=data),
                )
            case "objects":
                obstore = pytest.importorskip("obstore")
                from tests.receivers.object_store.tools.google import google

                monkeypatch.setenv("GOOGLE_BEARER_TOKEN", "local")  # prevents a credential lookup
                cloud = stack.enter_context(google())
                bucket, prefix = cloud.store(), tmp_path.name
                yield Case(
                    stack.enter_context(ObjectStoreReceiver(bucket, prefix=prefix)),
                    f"gs://bucket/{prefix}?endpoint_url=http://127.0.0.1:{cloud.server_port}",
                    write_raw=lambda data: obstore.put(bucket, f"{prefix}/p", data),
                )


def stamp(token: int) -> Stamp:
    return Stamp(Token(token), LOCK, f"guid-{token}", op=1)


def test_check_show_adopt_and_reset_mark_on_every_store(case: Case) -> None:
    checked = json.loads(case.run("check", "--json"))
    assert (checked["safe"], checked["problems"]) == (True, [])
    case.run("show", "r", status=3)
    case.receiver.claim("r", stamp(OLD)).write(b"12345")
    assert json.loads(case.run("show", "r", "--json"))["data"]["bytes"] == 5

    case.receiver.claim("r", stamp(FORGED))
    case.run("reset-mark", "r", "--expect", str(FORGED), "--to", "2.9", "--reason", "forged, ticket 4711", "--yes")
    assert case.receiver.claim("r", stamp(OLD + 1)).read() == b"12345"

    if case.write_raw is not None:  # SQL stores cannot contain data that the receiver did not write
        case.write_raw(b"before zkfence")
        assert json.loads(case.run("show", "p", "--json", status=3))["data"]["bytes"] == 14
        case.run("adopt", "p", "--lock", LOCK, "--yes")
        assert case.receiver.claim("p", stamp(OLD)).read() == b"before zkfence"


@pytest.mark.parametrize(
    ("address", "kind"),
    [
        ("redis://me:secret@host:6379/0", "redis"),
        ("rediss://host", "redis"),
        ("unix:///run/redis.sock", "redis"),
        ("postgresql://me:secret@host/db", "postgres"),
        ("postgres://host/db", "postgres"),
        ("host=/run/postgresql dbname=db", "postgres"),
        ("mysql://me:secret@host/db", "mysql"),
        ("mariadb://host/db", "mysql"),
        ("s3://bucket/prefix/", "s3"),
        ("az://container/prefix", "objects"),
        ("gs://bucket/prefix", "objects"),
        ("sqlite:reports.db", "sqlite"),
        ("new.db", "sqlite"),
        ("data", "sqlite"),
        ("./data", "sqlite"),
        ("~/data", "sqlite"),
        ("reports", "file"),
        ("reports/", "file"),
        ("~/reports", "file"),
        (".", "file"),
        ("file:///srv/reports", "file"),
    ],
)
def test_store_type_is_inferred_from_address(
    address: str, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "reports").mkdir()
    (tmp_path / "data").touch()
    assert store_at(address).kind == kind


@pytest.mark.parametrize("address", ["ftp://me:secret@host/", "host:6379", "/no/such/secret", "~nobody-secret/x", ""])
def test_invalid_address_error_lists_valid_forms(address: str) -> None:
    with pytest.raises(AddressError, match=r"redis://.*s3://") as raised:
        store_at(address)
    assert "secret" not in str(raised.value)


def test_home_directory_is_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "reports").mkdir()
    for file in ("reports", "reports.db"):
        with FileReceiver(tmp_path / file) if file == "reports" else SqliteReceiver(tmp_path / file) as receiver:
            receiver.claim("r", stamp(OLD)).write(b"12345")
        assert "5 bytes" in run("show", f"~/{file}", "r").stdout


def test_check_does_not_modify_uninitialized_store(tmp_path: Path) -> None:
    folder, database = tmp_path / "reports", tmp_path / "shop.db"
    folder.mkdir()
    with closing(sqlite3.connect(database)) as shop:
        shop.execute("CREATE TABLE stock (item)")
    before = database.read_bytes()
    for address in (folder, database):
        assert run("check", str(address)).status == 0
    assert sorted(tmp_path.rglob("*")) == [folder, database]
    assert database.read_bytes() == before


@pytest.mark.parametrize("address", ["", "file:"])
def test_empty_address_does_not_mean_current_directory(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = run("check", address)
    assert (result.status, list(tmp_path.iterdir())) == (1, [])
    assert ("empty" if address else "must be an existing directory") in result.stderr


def test_migration_prints_working_schema_sql(zkfence_postgres: LocalPostgres) -> None:
    printed = run("postgres", "migration", "--schema", "printed").stdout
    with zkfence_postgres.connect(autocommit=True) as connection:
        connection.execute(printed.encode())
    with PostgresReceiver(zkfence_postgres.dsn, schema="printed") as receiver:
        receiver.claim("r", stamp(OLD)).write(b"in them")
    assert "zkfence_marks" in run("sqlite", "migration").stdout


@pytest.mark.parametrize(
    ("version", "warns"), [("3.40.1", True), ("3.44.6", False), ("3.50.7", False), ("3.51.2", True), ("3.53.0", False)]
)
def test_check_warns_about_sqlite_versions_with_corruption_bug(
    version: str, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlite3.sqlite_version", version)
    monkeypatch.setattr("sqlite3.sqlite_version_info", tuple(map(int, version.split("."))))
    SqliteReceiver(tmp_path / "store.db").close()
    checked = run("check", str(tmp_path / "store.db"))
    assert (checked.status, f"SQLite {version} can damage" in checked.stdout) == (0, warns)


def test_asserted_option_skips_durability_check(zkfence_postgres: LocalPostgres) -> None:
    with PostgresReceiver(zkfence_postgres.dsn, schema="asserted") as store:
        store.migrate()
    url = postgres_url(zkfence_postgres.dsn, schema="asserted", durability="asserted")
    checked = run("check", url)
    assert (checked.status, "not checked" in checked.stdout) == (3, True)
    with store_at(url).open() as (receiver, _):
        assert isinstance(receiver, PostgresReceiver)
        assert receiver.durability == "asserted"


@pytest.mark.parametrize("name", ["", "\udcff"])
def test_invalid_schema_name_is_usage_error(name: str) -> None:
    result = run("postgres", "migration", "--schema", name)
    assert (result.status, "schema name must be" in result.stderr) == (2, True)


def test_connection_error_hides_password(zkfence_postgres: LocalPostgres, closed_address: str) -> None:
    result = run(
        "show",
        psycopg.conninfo.make_conninfo(zkfence_postgres.dsn, port=closed_address.partition(":")[2]),
        "r",
    )
    assert (result.status, "refused" in result.stderr) == (1, True)
    assert zkfence_postgres.password not in result.stderr


@pytest.mark.parametrize(
    "address",
    ["postgresql://me:p@s3cret@127.0.0.1/d", "postgresql://me:s3cret/x@127.0.0.1/d"],
)
def test_malformed_address_does_not_leak_password(address: str) -> None:
    result = run("show", address, "r")
    assert (result.status, "%40" in result.stderr, "s3cret" in result.stderr) == (1, True, False)


@pytest.mark.slow
def test_missing_obstore_error_names_extra() -> None:
    program = "import sys; sys.modules['obstore'] = None; from zkfence.cli import main; main()"
    command = [sys.executable, "-c", program, "receiver", "check", "gs://bucket/prefix", "--json"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert (result.returncode, "zkfence[objects]" in result.stderr, "Traceback" in result.stderr) == (1, True, False)


@pytest.mark.parametrize("url", ["s3://bucket", "s3:///prefix"])
def test_invalid_s3_url_is_usage_error(url: str) -> None:
    result = run("show", url, "r")
    assert (result.status, "s3://bucket/prefix" in result.stderr) == (2, True)
