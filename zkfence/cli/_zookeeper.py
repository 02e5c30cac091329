"""The ZooKeeper options that commands share, and a helper that connects with them."""

import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Annotated, Any, Final

import typer
from kazoo.exceptions import KazooException

from zkfence_receivers.words import ZkfenceError

from .._config._settings import VARIABLES, Config, load, parse
from .._connect import Client, open_client
from ._output import fail

# Flag, metavar and help of each setting. Other secrets have no flag, because the process list would show them.
_FLAGS: Final = {
    "hosts": ("--zk", "HOSTS", "ZooKeeper connection string: host:port,host:port/chroot."),
    "namespace": ("--namespace", "PATH", "ZooKeeper path that contains the locks."),
    "session_timeout": ("--session-timeout", "DURATION", "How long ZooKeeper keeps an unresponsive client's locks."),
    "connect_timeout": ("--connect-timeout", "DURATION", "How long to wait for a connection to ZooKeeper."),
    "acl": ("--acl", "ACL", "ACL of new nodes, as in zkCli.sh: digest:worker:HASH:cdrw,sasl:admin:cdrwa."),
    "auth": ("--zk-auth", "SCHEME:CREDENTIAL", "Such as digest:user:password. Prefer the variable: ps shows flags."),
    "tls": ("--zk-tls/--no-zk-tls", None, "Connect to ZooKeeper with TLS."),
    "ca": ("--zk-ca", "PATH", "CA certificates (PEM) to use instead of the system's trust store."),
    "certfile": ("--zk-certfile", "FILE", "Client certificate (PEM) for mutual TLS."),
    "keyfile": ("--zk-keyfile", "FILE", "Private key (PEM), if the certificate file does not contain it."),
}


def with_config(command: Callable[..., None], *, only_if: str = "") -> Callable[..., None]:
    """Replace the command's ``config: Config`` parameter with the ZooKeeper options.

    ``only_if`` names a boolean parameter. If that parameter is false, ZooKeeper is not used and ``config`` is ``None``.
    """

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> None:
        flags = {name: options.pop(f"zk_{name}") for name in _FLAGS}
        is_needed = not only_if or options[only_if]
        if not is_needed and flags["hosts"] is not None:
            raise typer.BadParameter(f"--zk has no effect without --{only_if.replace('_', '-')}")
        command(*arguments, **options, config=_load(flags) if is_needed else None)

    own = [each for each in inspect.signature(command, eval_str=True).parameters.values() if each.name != "config"]
    run.__signature__ = inspect.Signature([*own, *map(_option, _FLAGS)])  # type: ignore[attr-defined]  # for typer
    return run


def _option(name: str) -> inspect.Parameter:
    flag, metavar, text = _FLAGS[name]
    default = "(the namespace's)" if name == "acl" else getattr(Config, name, None)
    notes = f"env var: {VARIABLES[name]}" + (f"; default: {default}" if default else "")
    option = typer.Option(flag, metavar=metavar, help=f"{text}  [{notes}]")
    annotation = Annotated[str | None, option] if metavar else Annotated[bool | None, option]
    return inspect.Parameter(f"zk_{name}", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)


def _load(flags: dict[str, Any]) -> Config:
    try:
        parsed = {name: parse(name, text, _FLAGS[name][0]) for name, text in flags.items() if isinstance(text, str)}
        config = load(flags | parsed, environment=True)
        config.tls_context()  # an unusable certificate is a usage error, not a connection failure to retry
    except (ValueError, OSError, ImportError) as error:
        raise typer.BadParameter(str(error)) from error
    return config


@contextmanager
def zookeeper(config: Config) -> Iterator[Client]:
    """Yield a connected client. On an error, print a message and exit with status 1."""
    # Log zkfence's INFO records, which include the audit line, but only errors from kazoo.
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s", level=logging.ERROR)
    logging.getLogger("zkfence").setLevel(logging.INFO)
    try:
        with open_client(config) as client:
            yield client
    except (ZkfenceError, KazooException, OSError, ValueError) as error:
        fail(f"{type(error).__name__}: {error}")
