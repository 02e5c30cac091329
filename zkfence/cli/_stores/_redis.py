"""Servers of Redis and Valkey, and clusters of them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any, Final
from urllib.parse import urlsplit

import typer

from .._options import Json
from .._output import Output
from ._store import AddressError, Findings, Opened, Store, masked

if TYPE_CHECKING:
    import redis
    from redis.cluster import RedisCluster

    from zkfence_receivers._redis._admin import Survey

_PASSWORD: Final = "ZKFENCE_REDIS_PASSWORD"
_PATIENCE: Final = 10.0  # seconds for a connection and for an answer

Url = Annotated[
    str,
    typer.Argument(
        metavar="URL",
        help=f"The server, or any node of a cluster: redis://user@host:6379/0, rediss://…, unix://…. "
        f"The password better in the environment, as {_PASSWORD}.",
    ),
]
Prefix = Annotated[str, typer.Option("--prefix", metavar="TEXT", help="What keys begin with: the receiver's prefix.")]


def deploy(
    url: Annotated[str | None, typer.Argument(metavar="URL", help="As in the other commands.")] = None,
    only_print: Annotated[bool, typer.Option("--print", help="Print the Lua code, and send nothing.")] = False,
    as_json: Json = False,
) -> None:
    """Bring the library of functions to a server (Redis 7, Valkey), or to every master of a cluster, and print how they
    are called, from any language.

    Receivers do so by themselves; this is for servers whose workers may not, and for other languages. An older revision
    is replaced, a newer one stays. With --print, nothing is sent: the library's Lua code, as
    `redis-cli -x FUNCTION LOAD REPLACE` takes it.

    Exit status: 0; 1 if the server cannot have it; 2 for wrong arguments.
    """
    from zkfence_receivers._redis import _admin, _library

    if only_print:
        typer.echo(_library.LIBRARY.decode(), nl=False)
        return
    if url is None:
        raise typer.BadParameter("to which server? Or --print")
    output = Output(as_json)
    servers = {}
    with _connected(url) as client:
        for name, done in _admin.deploy(client):
            servers[name] = done.value
            output.tell(f"{name}: library {_library.NAME}, revision {_library.REVISION}: {done}")
    output.put({"library": _library.NAME, "revision": _library.REVISION, "servers": servers})
    output.tell("")
    output.tell(_library.contract())


class RedisStore(Store):
    summary = "RedisReceiver: Redis, Valkey, and clusters of them."
    example = "redis://redis.example:6379"
    adopts = "the string <prefix>:{RESOURCE}:data (name percent-encoded)"
    commands = (deploy,)

    def __init__(self, url: Url, prefix: Prefix = "zkfence") -> None:
        self._url, self._prefix = url, prefix

    @classmethod
    def knows(cls, address: str) -> bool:
        return address.startswith(("redis://", "rediss://", "unix://"))

    @contextmanager
    def open(self, *, as_it_is: bool = False) -> Iterator[Opened]:
        from zkfence_receivers import RedisReceiver

        with _connected(self._url) as client:
            receiver = RedisReceiver(client, prefix=self._prefix, durability="asserted" if as_it_is else "verify")
            if not as_it_is:
                receiver.check()
            yield Opened(receiver, masked(self._url))

    def check(self) -> Findings:
        """Check whether a server, or every master of a cluster, keeps what it acknowledges, as receivers do before they
        use it."""
        from zkfence_receivers._redis import _admin

        found = Findings(masked(self._url), {})
        with _connected(self._url) as client:
            for name, survey in _admin.survey(client):
                found.facts[name] = _described(survey)
                found.problems.extend(f"{name}: {text}" for text in survey.findings.problems)
                found.unknown.extend(f"{name}: {text}" for text in survey.findings.unknown)
                found.hints.extend(f"{name}: {text}" for text in survey.hints)
                found.warnings.extend(f"{name}: {text}" for text in survey.warnings)
        return found


def _described(survey: Survey) -> str:
    info = survey.info
    version = f"Valkey {info['valkey_version']}" if "valkey_version" in info else info.get("redis_version", "?")
    library = {None: "none: it has scripts", 0: "not there yet: the first receiver brings it"}.get(
        survey.library, f"revision {survey.library}"
    )
    return f"version {version}, {info.get('redis_mode', '?')}, {info.get('role', '?')}, functions: {library}"


@contextmanager
def _connected(url: str) -> Iterator[redis.Redis | RedisCluster]:
    from zkfence_receivers import RedisReceiver  # noqa: F401  # says which extra is missing

    import redis  # isort: skip
    from redis.cluster import RedisCluster
    from redis.exceptions import RedisClusterException, RedisError, ResponseError

    options: dict[str, Any] = {"socket_timeout": _PATIENCE, "socket_connect_timeout": _PATIENCE}
    if _PASSWORD in os.environ:
        options["password"] = os.environ[_PASSWORD]
    try:
        database = "" if url.startswith("unix://") else urlsplit(url).path.strip("/")
        if database and not database.isdecimal():  # redis-py would take the database 0
            raise ValueError(database)
        client = redis.Redis.from_url(url, **options)
        client.connection_pool.make_connection()  # options of the URL that there are not; it does not connect
    except (ValueError, TypeError):
        raise AddressError(
            f"{masked(url)} is no URL of a Redis server: it begins with redis://, rediss:// or unix://, ends with the "
            "database's number or nothing, and has redis-py's options only"
        ) from None
    try:
        with client:
            try:
                clustered = client.info("cluster").get("cluster_enabled") == 1
            except ResponseError:  # it may not be asked; the first request will tell what is the matter
                clustered = False
            if not clustered:
                yield client
                return
        with RedisCluster.from_url(url, **options) as cluster:
            yield cluster
    except (RedisError, RedisClusterException) as error:
        raise AddressError(f"{masked(url)}: {type(error).__name__}: {error}") from error
