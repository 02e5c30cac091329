"""Dump and restore the raw content of each kind of store, bypassing the receiver.

The repository keeps such dumps for each release. This module uses only public zkfence names, so that it can write dumps
with any release and read them with every later one.
"""

import contextlib
import json
import os
import shutil
import sqlite3
import subprocess
from pathlib import Path
from typing import Any, Final, Protocol

import obstore

from zkfence_receivers import (
    FileReceiver,
    MySQLReceiver,
    ObjectStoreReceiver,
    PostgresReceiver,
    Receiver,
    RedisReceiver,
    S3Receiver,
    SqliteReceiver,
)
from zkfence_receivers.testing import LocalRedis, LocalS3

FOREVER: Final = "5000w"  # retention period that never expires in tests
WORKER: Final = "compat_worker"  # the name and password of an SQL account


class Place(Protocol):
    """A store backend that can be dumped and restored."""

    def open(self) -> Receiver: ...

    def plant(self, resource: str, data: bytes) -> None:
        """Write data directly to the store, without a mark."""

    def dump(self) -> bytes: ...

    def load(self, dump: bytes) -> None:
        """Replace the store's entire content with the output of `dump`."""


class Staging(Place, Protocol):
    """A backend whose files workers and readers access directly. Keys are relative to the directory or bucket."""

    def open(self, **options: Any) -> Any: ...

    def key_of(self, path: str) -> str: ...

    def put(self, key: str, data: bytes) -> None: ...

    def get(self, key: str) -> bytes: ...


def commit(place: Staging, dataset: Any, files: dict[str, bytes], **options: Any) -> None:
    with dataset.stage(**options) as stage:
        for name, data in files.items():
            place.put(place.key_of(f"{stage.path}/{name}"), data)


def current(store: Any, resource: str) -> dict[str, Any] | None:
    """Return the resource's snapshot as JSON data. If the resource is not a dataset, its only file is named ``""``."""
    snapshot = store.snapshot(resource)
    if snapshot is None:
        return None
    files = {}
    for path in snapshot.files:
        with snapshot.open("rb", file=path) as file:
            files[path[len(snapshot.path) + 1 :]] = text_of(file.read())
    return {"token": int(snapshot.token), "size": snapshot.size, "files": files}


def text_of(data: bytes) -> str:
    """Decode arbitrary bytes losslessly into a string that can be stored in JSON."""
    return data.decode("utf-8", "surrogateescape")


def bytes_of(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def to_json(value: object) -> bytes:
    return json.dumps(value, indent=1, sort_keys=True).encode() + b"\n"


class Files:
    """A directory, dumped with the extended attributes and modification times that git does not preserve."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def open(self, **options: Any) -> FileReceiver:
        return FileReceiver(self.root, **options)

    def key_of(self, path: str) -> str:
        return os.path.relpath(path, self.root)

    def put(self, key: str, data: bytes) -> None:
        (self.root / key).parent.mkdir(parents=True, exist_ok=True)
        (self.root / key).write_bytes(data)

    def get(self, key: str) -> bytes:
        return (self.root / key).read_bytes()

    def plant(self, resource: str, data: bytes) -> None:
        self.put(resource, data)

    def dump(self) -> bytes:
        return to_json({str(path.relative_to(self.root)): _file(path) for path in sorted(self.root.rglob("*"))})

    def load(self, dump: bytes) -> None:
        shutil.rmtree(self.root, ignore_errors=True)
        self.root.mkdir(0o700)
        for name, file in json.loads(dump).items():
            path = self.root / name
            if "link" in file:
                path.symlink_to(file["link"])
                continue
            if file["content"] is None:
                path.mkdir()
            else:
                path.write_bytes(bytes_of(file["content"]))
            for attribute, value in file["attributes"].items():
                os.setxattr(path, attribute, bytes_of(value))
            path.chmod(file["mode"])
            if "modified" in file:
                os.utime(path, ns=(file["modified"], file["modified"]))


def _file(path: Path) -> dict[str, Any]:
    if path.is_symlink():
        return {"link": str(path.readlink())}
    attributes = {name: text_of(os.getxattr(path, name)) for name in os.listxattr(path) if name.startswith("user.")}
    content = None if path.is_dir() else text_of(path.read_bytes())
    status = path.stat()
    # Dataset manifests record modification times, so the dump must preserve them.
    modified = {"modified": status.st_mtime_ns} if content is not None else {}
    return {"content": content, "attributes": attributes, "mode": status.st_mode & 0o777, **modified}


class Sqlite:
    """An SQLite database file, with a small page size to keep the dump small."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def open(self) -> SqliteReceiver:
        if not self._path.exists():
            with contextlib.closing(sqlite3.connect(self._path)) as connection:
                connection.executescript("PRAGMA page_size = 512; VACUUM; CREATE TABLE mine (name TEXT)")
        return SqliteReceiver(self._path)

    def plant(self, resource: str, data: bytes) -> None:
        with contextlib.closing(sqlite3.connect(self._path, isolation_level=None)) as connection:
            connection.execute("INSERT INTO zkfence_data (resource, data) VALUES (?, ?)", (resource, data))

    def dump(self) -> bytes:
        return self._path.read_bytes()

    def load(self, dump: bytes) -> None:
        for suffix in ("", "-wal", "-shm"):
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)
        self._path.write_bytes(dump)


class Redis:
    """All keys and functions of a Redis server, dumped as JSON because older servers cannot read newer RDB files."""

    def __init__(self, server: LocalRedis) -> None:
        self._client = server.client()

    def open(self) -> RedisReceiver:
        return RedisReceiver(self._client)

    def plant(self, resource: str, data: bytes) -> None:
        self._client.set(f"zkfence:{{{resource}}}:data", data)

    def dump(self) -> bytes:
        keys = {}
        for key in sorted(self._client.keys("*")):
            assert self._client.ttl(key) == -1, "nothing expires"
            is_list = self._client.type(key) == b"list"
            value = self._client.lrange(key, 0, -1) if is_list else self._client.get(key)
            keys[text_of(key)] = [text_of(each) for each in value] if is_list else text_of(value)
        libraries = self._client.function_list(withcode=True)
        codes = [text_of(dict(zip(library[::2], library[1::2], strict=True))[b"library_code"]) for library in libraries]
        return to_json({"keys": keys, "functions": codes})

    def load(self, dump: bytes) -> None:
        stored = json.loads(dump)
        self._client.flushall()
        self._client.function_flush()
        for code in stored["functions"]:
            self._client.function_load(bytes_of(code))
        for key, value in stored["keys"].items():
            if isinstance(value, list):
                self._client.rpush(bytes_of(key), *map(bytes_of, value))
            else:
                self._client.set(bytes_of(key), bytes_of(value))


class _Database:
    """A database on a shared server, and an account for `WORKER` that has no privileges until a dump grants them."""

    _NAME: Final = "compat"

    def __init__(self, server: Any) -> None:
        self._server = server

    def execute(self, statement: str, *values: object) -> list[Any]:
        """Run a statement as the superuser, and return its rows."""
        with contextlib.closing(self.connect(autocommit=True)) as connection, connection.cursor() as cursor:
            cursor.execute(statement, values or None)
            return list(cursor.fetchall()) if cursor.description else []


class Postgres(_Database):
    """A PostgreSQL database, dumped with ``pg_dump``."""

    CALL: Final = "SELECT zkfence."

    @property
    def url(self) -> str:
        return f"{self._server.dsn} dbname={self._NAME}"

    def open(self) -> PostgresReceiver:
        return PostgresReceiver(self.url)

    def connect(self, **options: Any) -> Any:
        return self._server.connect(dbname=self._NAME, **options)

    def make(self) -> None:
        with contextlib.closing(self._server.connect(autocommit=True)) as connection:
            connection.execute(f"DROP DATABASE IF EXISTS {self._NAME} WITH (FORCE)")
            connection.execute(f"CREATE DATABASE {self._NAME}")
            connection.execute(f"DROP ROLE IF EXISTS {WORKER}; CREATE ROLE {WORKER} LOGIN PASSWORD '{WORKER}'")

    def migrate(self) -> None:
        with self.open() as store:
            store.migrate()

    def plant(self, resource: str, data: bytes) -> None:
        self.execute("INSERT INTO zkfence.data VALUES (%s, %s)", resource, data)

    def dump(self) -> bytes:
        command = ["pg_dump", "--inserts", "--no-owner", f"--dbname={self.url}"]
        lines = subprocess.run(command, check=True, capture_output=True).stdout.splitlines(keepends=True)
        return b"".join(line for line in lines if not line.startswith(b"\\"))  # drop psql meta-commands

    def load(self, dump: bytes) -> None:
        self.make()
        self.execute(dump.decode())


class MySQL(_Database):
    """A MariaDB database, dumped as SQL statements that MySQL also accepts."""

    CALL: Final = "CALL zkfence_"

    @property
    def url(self) -> str:
        return self._server.url_at(self._server.port, self._NAME)

    def open(self) -> MySQLReceiver:
        return MySQLReceiver(self.url)

    def connect(self, **options: Any) -> Any:
        return self._server.connect(database=self._NAME, **options)

    def make(self) -> None:
        with contextlib.closing(self._server.connect(autocommit=True)) as connection, connection.cursor() as cursor:
            cursor.execute(f"DROP DATABASE IF EXISTS {self._NAME}")
            cursor.execute(f"CREATE DATABASE {self._NAME}")
            cursor.execute(f"DROP USER IF EXISTS {WORKER}")
            cursor.execute(f"CREATE USER {WORKER} IDENTIFIED BY '{WORKER}'")

    def migrate(self) -> None:
        with self.open() as store:
            store.migrate(routines=True)

    def plant(self, resource: str, data: bytes) -> None:
        self.execute("INSERT INTO zkfence_resources (resource, data) VALUES (%s, %s)", resource, data)

    def dump(self) -> bytes:
        statements = []
        with contextlib.closing(self.connect()) as connection, connection.cursor() as cursor:
            for (table,) in self.execute("SHOW TABLES"):
                statements.append(self.execute(f"SHOW CREATE TABLE {table}")[0][1])
                rows = self.execute(f"SELECT * FROM {table}")
                statements += [cursor.mogrify(f"INSERT INTO {table} VALUES %s", [row]) for row in rows]
        # MariaDB stores a procedure with its /*M! */ comments expanded, which MySQL rejects. So take the statements
        # that created the procedures from the release that is being recorded.
        statements += [each for each in MySQLReceiver.migration(routines=True).split("$$\n") if "PROCEDURE" in each]
        statements += [self.execute(f"SHOW CREATE TRIGGER {row[0]}")[0][2] for row in self.execute("SHOW TRIGGERS")]
        statements += sorted(each for (each,) in self.execute(f"SHOW GRANTS FOR {WORKER}") if " ON *.* " not in each)
        return to_json(statements)

    def load(self, dump: bytes) -> None:
        self.make()
        with contextlib.closing(self.connect(autocommit=True)) as connection, connection.cursor() as cursor:
            for statement in json.loads(dump):
                cursor.execute(statement)


class _Bucket:
    def key_of(self, path: str) -> str:
        return path.split("/", 3)[3]


class S3(_Bucket):
    """The S3 objects under one prefix, with their content types and metadata."""

    _PREFIX: Final = "reports"

    def __init__(self, server: LocalS3) -> None:
        self._client = server.client()
        self._bucket = server.bucket

    def open(self, **options: Any) -> S3Receiver:
        return S3Receiver(self._client, self._bucket, prefix=self._PREFIX, durability="asserted", **options)

    def put(self, key: str, data: bytes) -> None:
        self._client.put_object(Bucket=self._bucket, Key=key, Body=data)

    def get(self, key: str) -> bytes:
        with contextlib.closing(self._client.get_object(Bucket=self._bucket, Key=key)["Body"]) as body:
            return body.read()

    def plant(self, resource: str, data: bytes) -> None:
        self.put(f"{self._PREFIX}/{resource}", data)

    def _keys(self) -> list[str]:
        pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=f"{self._PREFIX}/")
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def dump(self) -> bytes:
        objects = {}
        for key in self._keys():
            found = self._client.get_object(Bucket=self._bucket, Key=key)
            with contextlib.closing(found["Body"]) as body:
                content = text_of(body.read())
            objects[key] = {"content": content, "type": found["ContentType"], "metadata": found["Metadata"]}
        return to_json(objects)

    def load(self, dump: bytes) -> None:
        for key in self._keys():
            self._client.delete_object(Bucket=self._bucket, Key=key)
        for key, value in json.loads(dump).items():
            self._client.put_object(
                Bucket=self._bucket,
                Key=key,
                Body=bytes_of(value["content"]),
                ContentType=value["type"],
                Metadata=value["metadata"],
            )


class Objects(_Bucket):
    """All objects of an obstore store. Azure and Google get the same objects; only the write conditions differ."""

    def __init__(self, store):
        self._store = store

    def open(self, **options):
        return ObjectStoreReceiver(self._store, prefix="reports", durability="asserted", **options)

    def put(self, key, data):
        obstore.put(self._store, key, data)

    def get(self, key):
        return bytes(obstore.get(self._store, key).bytes())

    def plant(self, resource, data):
        self.put(f"reports/{resource}", data)

    def _keys(self):
        return [found["path"] for page in obstore.list(self._store) for found in page]

    def dump(self):
        return to_json({key: text_of(self.get(key)) for key in self._keys()})

    def load(self, dump):
        for key in self._keys():
            obstore.delete(self._store, key)
        for key, content in json.loads(dump).items():
            self.put(key, bytes_of(content))
