"""Arguments and options that commands share."""

from __future__ import annotations

import re
from typing import Annotated, Final

import typer

from zkfence_receivers._durations import seconds
from zkfence_receivers.words import InvalidToken, Token

_DOTTED: Final = re.compile(r"([0-9]{1,10})\.([0-9]{1,10})", re.ASCII)


def read_token(text: str) -> Token:
    """``epoch.sequence`` or the decimal wire form."""
    try:
        match = _DOTTED.fullmatch(text)
        if match is None:
            return Token.parse(text)
        epoch, sequence = int(match[1]), int(match[2])
        return Token(sequence) if epoch == 0 and sequence < 2**31 else Token.of(epoch, sequence)
    except InvalidToken as error:
        raise typer.BadParameter(f"a token is epoch.sequence, such as 7.41, or its decimal number: {error}") from error


def read_duration(text: str | float) -> float:
    """The ``parser=`` of every option that takes a duration. Returns seconds."""
    try:
        return seconds(text, "the value")
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error


def check_expected(token: Token | None, source: str) -> Token:
    """``source``: where to find what is missing, which click's own message does not say."""
    if token is None:
        raise typer.BadParameter(f"--expect is missing: {source}")
    return token


def read_credentials(auth: str | None) -> list[tuple[str, str]]:
    """As `connect` takes them."""
    if auth is None:
        return []
    scheme, colon, credential = auth.partition(":")
    if not colon:
        raise typer.BadParameter("--zk-auth is SCHEME:CREDENTIAL, such as digest:user:password")
    return [(scheme, credential)]


Zk = Annotated[
    str,
    typer.Option("--zk", metavar="HOSTS", envvar="ZKFENCE_ZK", help="ZooKeeper, as host:port,host:port/chroot."),
]
Auth = Annotated[
    str | None,
    typer.Option(
        "--zk-auth",
        metavar="SCHEME:CREDENTIAL",
        envvar="ZKFENCE_ZK_AUTH",
        show_default=False,
        help="Authentication, such as digest:user:password; better in the environment, where it is not listed.",
    ),
]
Namespace = Annotated[str, typer.Option("--namespace", metavar="PATH", help="The path of the namespace.")]
Resource = Annotated[str, typer.Argument(metavar="RESOURCE", help="The resource's name, as the workers claim it.")]
Asserted = Annotated[
    bool,
    typer.Option(
        "--asserted",
        help="You know that the server keeps what it acknowledges, whatever its settings are: they are not looked at.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object, at the end.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Tell what would be done, and change nothing.")]
Expect = Annotated[
    Token | None,
    typer.Option(
        "--expect",
        metavar="TOKEN",
        parser=read_token,
        show_default=False,
        help="The token that the mark has now, as `show` tells it.  [required]",
    ),
]
To = Annotated[
    Token,
    typer.Option("--to", metavar="TOKEN", parser=read_token, help="The new one: that of the last holder you trust."),
]
Reason = Annotated[str, typer.Option("--reason", metavar="TEXT", help="Why; kept on record for ever.")]
GivenStamp = Annotated[
    str | None,
    typer.Option(
        "--stamp", metavar="JSON", show_default=False, help="A grant's stamp, as Stamp.to_json() gives it; - reads it."
    ),
]
Lock = Annotated[
    str | None,
    typer.Option(
        "--lock",
        metavar="ID/NAME",
        show_default=False,
        help="The lock that is to guard it: <namespace id>/<lock name>. `zkfence epoch raise --above 1.0 --zk HOSTS "
        "--dry-run` shows the id.",
    ),
]
TokenOfLock = Annotated[
    Token,
    typer.Option(
        "--token",
        metavar="TOKEN",
        parser=read_token,
        show_default="the lowest",
        help="With --lock: the mark's first token. Every grant from it on can claim.",
    ),
]
