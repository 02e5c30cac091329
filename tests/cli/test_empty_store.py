"""`check` reports a store without marks, which is how an empty restore looks, and still finds it healthy."""

import os
from contextlib import closing

import pytest

from tests.tools.tiers import slow
from zkfence_receivers import Stamp, Token, open_receiver
from zkfence_receivers.testing import LocalRedis

from .tools.receiver_command import run


@pytest.fixture(params=["file", "sqlite", "redis", "redis without SCAN", *slow("postgres", "mysql", "s3")])
def url(request, tmp_path, monkeypatch):
    name = f"empty_{os.urandom(6).hex()}"
    match request.param:
        case "file":
            yield str(tmp_path)
        case "sqlite":
            (tmp_path / "shop.db").touch()
            yield str(tmp_path / "shop.db")
        case "postgres":
            server = request.getfixturevalue("zkfence_postgres")
            yield migrated(f"postgresql://postgres:{server.password}@{server.host}:{server.port}?schema={name}")
        case "mysql":
            server = request.getfixturevalue("zkfence_mariadb")
            with server.connect() as connection, connection.cursor() as cursor:
                cursor.execute(f"CREATE DATABASE {name}")
            yield migrated(server.url_at(server.port, name))
        case "s3":
            server = request.getfixturevalue("zkfence_s3")
            for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
                monkeypatch.setenv(variable, "anyone")
            yield f"s3://{server.bucket}/{name}?endpoint_url={server.url}&region=us-east-1"
        case _:
            with LocalRedis() as server, closing(server.client()) as client:
                if request.param == "redis":
                    client.set("other:{r}:mark", "belongs to a store with another prefix")
                else:
                    client.execute_command("ACL", "SETUSER", "default", "-scan")
                yield server.url


def migrated(url):
    with open_receiver(url) as store:
        store.migrate()
    return url


def test_check_reports_store_without_marks(url):
    for _ in range(2):  # the first check's own mark does not count
        empty = run("check", url)
        assert (empty.status, "restored without them" in empty.stdout) == (0, True), empty

    with open_receiver(url) as store:
        store.claim("r", Stamp(Token(7), "id/r"))

    used = run("check", url)
    assert (used.status, "restored without them" in used.stdout) == (0, False), used
