"""Formatting of operations and responses for the trace."""

from typing import Any

from zkfence._core import _operations as core

from .zookeeper import Entry


def describe(value: Any) -> str:
    """Format an operation or a response as one short line."""
    match value:
        case core.Batch(operations) | core.Multi(operations):
            text = ", ".join(map(describe, operations))
            return f"[{text}]" if isinstance(value, core.Multi) else text
        case core.Replies(_, results):
            return ", ".join(map(describe, results))
        case core.Get(path, watch):
            return f"{'watch' if watch else 'get'} {path}"
        case core.Create(path, data, contender):
            return f"create {path}{'…' if contender else ''} {data.decode()}".rstrip()
        case core.SetData(path, data, version):
            return f"set {path} {data.decode()} if {version}"
        case core.Exists(path) | core.Children(path) | core.Delete(path) | core.Check(path) | core.Sync(path):
            return f"{type(value).__name__.lower()} {path}"
        case core.Node(data, stat):
            return f"{data.decode() or 'nothing'} ({describe(stat)})"
        case core.Listing(names, stat):
            return f"{list(names)} ({describe(stat)})"
        case core.Created(path, stat):
            return f"{path} ({describe(stat)})"
        case core.Deleted(path):
            return f"deleted {path}"
        case Entry():
            return f"since {value.czxid}, version {value.version}, {value.numChildren} children"
        case core.Failure():
            return type(value).__name__
        case set():
            return f"events {sorted(map(describe, value))}"
        case None:
            return "done"
    return str(value)
