"""The ZooKeeper settings of the library and of every command: defaults, environment variables and validation."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from ssl import SSLContext
from typing import Any, Final

from kazoo.security import ACL

from zkfence_receivers._durations import seconds
from zkfence_receivers._secrets import secret

from ._acl_text import parse_acl
from ._client._hosts import read_hosts
from ._client._tls import File, tls_context
from ._core._layout import Layout
from ._session._acl import check_acl

# None of these may be a variable that `zkfence run` exports: a nested command would take it for configuration.
VARIABLES: Final = {
    "hosts": "ZKFENCE_ZK",
    "namespace": "ZKFENCE_NAMESPACE",
    "session_timeout": "ZKFENCE_SESSION_TIMEOUT",
    "connect_timeout": "ZKFENCE_CONNECT_TIMEOUT",
    "acl": "ZKFENCE_ACL",
    "auth": "ZKFENCE_ZK_AUTH",
    "sasl": "ZKFENCE_ZK_SASL",
    "tls": "ZKFENCE_ZK_TLS",
    "ca": "ZKFENCE_ZK_CA",
    "certfile": "ZKFENCE_ZK_CERTFILE",
    "keyfile": "ZKFENCE_ZK_KEYFILE",
    "keyfile_password": "ZKFENCE_ZK_KEYFILE_PASSWORD",
    "check_hostname": "ZKFENCE_ZK_CHECK_HOSTNAME",
}
_SECRETS: Final = ("acl", "auth", "sasl", "keyfile_password")  # an ACL can contain unsalted password hashes
_NEED_TLS: Final = ("ca", "certfile", "keyfile", "keyfile_password")
_BOOLEANS: Final = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)
# The session timeout is sent in milliseconds, as a signed 32-bit integer.
_MAX_SECONDS: Final = {"session_timeout": 2**31 / 1000 - 1, "connect_timeout": threading.TIMEOUT_MAX}


@dataclass(frozen=True)
class Config:
    """Validated settings, named like the arguments of `zkfence.connect`. Created by `load`."""

    hosts: str
    namespace: str = "/zkfence"
    session_timeout: float = 10.0
    connect_timeout: float = 15.0
    acl: Sequence[ACL] | None = field(default=None, repr=False)
    auth: Sequence[tuple[str, str]] = field(default=(), repr=False)
    sasl: Mapping[str, str] | None = field(default=None, repr=False)
    tls: bool = False
    ca: File | None = None
    certfile: File | None = None
    keyfile: File | None = None
    keyfile_password: str | None = field(default=None, repr=False)
    check_hostname: bool = True
    verify: bool = True

    def tls_context(self) -> SSLContext | None:
        """Reads the files on every call, so that a new client uses renewed certificates."""
        files = {name: getattr(self, name) for name in _NEED_TLS if getattr(self, name) is not None}
        if files and not self.tls:
            raise ValueError(f"TLS is required for {', '.join(files)}: set tls=True, --zk-tls or ZKFENCE_ZK_TLS=1")
        return tls_context(**files, check_hostname=self.check_hostname, verify=self.verify) if self.tls else None


def load(arguments: Mapping[str, Any], *, environment: bool) -> Config:
    """Settings that are missing or ``None`` come from the environment, if it is enabled, and then from the defaults."""
    values = {name: _validate(name, value) for name, value in arguments.items() if value is not None}
    overridden = {*values, *(() if values.get("tls", True) else _NEED_TLS)}
    for name, variable in VARIABLES.items():
        if environment and name not in overridden:
            text = secret(variable) if name in _SECRETS else os.environ.get(variable)
            if text := (text or "").rstrip("\r\n"):  # a Kubernetes secret that was made from a file ends in a newline
                if name == "namespace" and text != text.rstrip():  # its locks would not exclude the intended ones
                    raise ValueError(f"{variable}: remove the whitespace at the end of {text!r}")
                values[name] = parse(name, text, variable)
    if "hosts" not in values:
        raise ValueError("no ZooKeeper hosts are configured: set ZKFENCE_ZK, or pass hosts (--zk on the command line)")
    return Config(**values)


def namespace_of(client: object, namespace: str | None) -> str:
    """Return ``namespace``, or else the one that the client was configured with."""
    return getattr(client, "_zkfence_namespace", Config.namespace) if namespace is None else namespace


def parse(name: str, text: str, source: str) -> Any:
    """Convert the text of the flag or variable ``source``. Errors never quote a secret."""
    try:
        return _validate(name, _from_text(name, text))
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None


def _from_text(name: str, text: str) -> object:
    match name, text.split(":", 1 if name == "auth" else 2):
        case "auth", [scheme, credential]:
            return [(scheme, credential)]
        case "auth", _:
            raise ValueError("expected SCHEME:CREDENTIAL, such as digest:user:password")
        case "sasl", ["DIGEST-MD5", username, password]:
            return {"mechanism": "DIGEST-MD5", "username": username, "password": password}
        case "sasl", ["GSSAPI", *_] as parts:
            return dict(zip(("mechanism", "service", "principal"), parts, strict=False))
        case "sasl", _:
            raise ValueError("expected DIGEST-MD5:USER:PASSWORD or GSSAPI[:SERVICE[:PRINCIPAL]]")
        case "tls" | "check_hostname", _:
            if text.lower() not in _BOOLEANS:
                raise ValueError(f"expected one of {', '.join(_BOOLEANS)}, got {text!r}")
            return _BOOLEANS[text.lower()]
    return text


def _validate(name: str, value: Any) -> Any:
    match name:
        case "hosts":
            return read_hosts(value)
        case "namespace":
            return Layout(value).namespace
        case "session_timeout" | "connect_timeout":
            return _validate_timeout(name, value)
        case "auth":
            return _validate_auth(value)
        case "sasl":
            return _validate_sasl(value)
        case "acl" if isinstance(value, str):
            return parse_acl(value)
        case "acl":
            check_acl(value)
    return value


def _validate_timeout(name: str, value: object) -> float:
    if isinstance(value, bool):
        raise TypeError(f"{name} must be a number of seconds or a duration such as 30s, got {value!r}")
    if not 0 < (result := seconds(value, name)) <= _MAX_SECONDS[name]:
        raise ValueError(f"{name} must be positive and at most {int(_MAX_SECONDS[name])} seconds, got {value!r}")
    return result


def _validate_auth(auth: object) -> list[tuple[str, str]]:
    checked = []
    for pair in auth if isinstance(auth, Iterable) else [auth]:
        match pair:
            case (str() as scheme, str() as credential):
                checked.append((scheme, credential))
            case _:  # the value is not quoted, because it may be a secret
                raise TypeError('auth must be a list of pairs of strings, such as [("digest", "user:secret")]')
    return checked


def _validate_sasl(sasl: object) -> dict[str, str]:
    """With invalid options, kazoo drops the connection silently, and only after it has reached a server."""
    if not isinstance(sasl, Mapping):
        raise TypeError('sasl must be a dict such as {"mechanism": "GSSAPI"}')
    try:
        from puresasl.mechanisms import mechanisms
    except ImportError as error:
        raise ImportError("SASL requires pure-sasl: pip install 'zkfence[sasl]'") from error
    mechanism = sasl.get("mechanism")
    if mechanism == "GSSAPI" and mechanism not in mechanisms:
        raise ImportError("SASL with GSSAPI requires kerberos: pip install 'pure-sasl[GSSAPI]'")
    if mechanism not in mechanisms:
        raise ValueError(f"SASL needs a mechanism, GSSAPI or DIGEST-MD5, got {mechanism!r}")
    if mechanism == "DIGEST-MD5" and not (sasl.get("username") and sasl.get("password")) and "callback" not in sasl:
        raise ValueError("SASL with DIGEST-MD5 needs a username and a password")
    return dict(sasl)
